"""The control plane's gRPC layer: stubs, conversion between protobuf and contracts, and clients of the leader."""

from orch_core import network as network  # before anything in here imports grpc: it has something to say to it first
