"""The start of a mode's job with one command on each host. Importing it loads gRPC."""

from orch_runtime.cli.multihost.peer_host import PeerHost
