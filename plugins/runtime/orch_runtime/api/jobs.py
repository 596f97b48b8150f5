"""The functions with which plugins find and read job folders and checkpoints, as `orch status` does."""

from orch_runtime.agent.folder import (
    LOGS,
    is_living,
    is_unfinished,
    job_of,
    newest_first,
    read_description,
    submitting_folder,
)
from orch_runtime.agent.folder import home as jobs_home
from orch_runtime.agent.folder import to_show as folder_to_show
from orch_runtime.checkpoints.manifests import FORMAT as MANIFEST_FORMAT
from orch_runtime.checkpoints.manifests import MANIFEST, age_of, is_beginning, is_continued, name_of, run_of, step_of
from orch_runtime.checkpoints.manifests import found as found_checkpoints
from orch_runtime.checkpoints.manifests import global_step as global_step_of
from orch_runtime.checkpoints.manifests import origins as origins_of
from orch_runtime.checkpoints.manifests import read as read_manifest
from orch_runtime.checkpoints.manifests import skipped_steps as skipped_steps_of
from orch_runtime.cli.job_client import collect
from orch_runtime.curves.file_format import TRAFFIC_PREFIX, TRAFFIC_VARIABLE
from orch_runtime.frontend.output.job_history import HistoryReader
from orch_runtime.frontend.output.job_history import continued as continued_runs
from orch_runtime.frontend.output.job_history import read as read_history
from orch_runtime.frontend.output.job_outcome import outcome as read_outcome
from orch_runtime.frontend.output.job_outcome import read_events, read_summary
from orch_runtime.history.job import History
from orch_runtime.history.wording import lasted
from orch_runtime.history.wording import title as incident_title
from orch_runtime.local.code_versions import history as code_history
from orch_runtime.local.code_versions import variables as code_variables
from orch_runtime.protocol.checkpoint.manifest_types import Manifest
