"""The server from which a mode forks its processes. Importing it loads torch."""

from orch_runtime.worker.forking import serve as serve_forks
