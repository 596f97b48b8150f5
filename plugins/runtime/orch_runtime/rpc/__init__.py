"""The control plane's gRPC layer: stubs, conversion between protobuf and contracts, and clients of the leader."""

from orch_core import network as network  # must precede any import of grpc, which it configures
