"""The functions with which plugins tell the script's own code from libraries, and search its source."""

from orch_runtime.worker.user_code.main_sites import (
    Site,
    find_sites,
    is_output,
    lines_of,
    mentions,
    name_of,
    names_in,
    own_files,
)
from orch_runtime.worker.user_code.script_code import (
    count_as_script,
    is_of_framework,
    is_own,
    is_own_module,
    package_of,
    script_frames,
)
from orch_runtime.worker.user_code.syntax_trees import parsed
