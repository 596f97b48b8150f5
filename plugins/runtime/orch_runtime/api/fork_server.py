"""The server from which a mode forks its processes. Importing it loads torch."""

from orch_runtime import earlier_exports
from orch_runtime.worker.forking import serve as serve_forks

earlier_exports.offer(globals())
