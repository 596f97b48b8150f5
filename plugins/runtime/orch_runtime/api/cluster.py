"""The start of a mode's job with one command on each host. Importing it loads gRPC."""

from orch_runtime.cluster.join.peer_host import PeerHost
