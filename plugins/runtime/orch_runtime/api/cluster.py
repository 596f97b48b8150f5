"""The start of a mode's job with one command on each host, and jobs in the background. Importing it loads gRPC."""

from orch_runtime.cluster.join.peer_host import PeerHost
from orch_runtime.cluster.submit_host_state import MESSAGES
