"""Job folders and checkpoints, read as `orch status` reads them."""

from orch_runtime.agent import folder
from orch_runtime.checkpoints import manifests
from orch_runtime.cli.job_client import collect
from orch_runtime.frontend.output import job_history, job_outcome
from orch_runtime.history import wording
from orch_runtime.history.job import History
from orch_runtime.history.wording import lasted
from orch_runtime.local import code_archive, code_versions
