"""The fork server, which starts workers quickly by forking them, for plugins such as `orch torchrun`.

Importing this module loads torch.
"""

from orch_runtime.worker.fork_server.forking import end_blas_threads
from orch_runtime.worker.fork_server.forking import serve as serve_forks
