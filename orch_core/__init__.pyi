from orch_runtime.worker.run import Run as Run
from orch_runtime.worker.run import init as init
from orch_runtime.worker.run import mixed as mixed
from orch_runtime.worker.run import shuffled as shuffled

__version__: str
