"""The place of the files with a job's logged values. The runtime implements this module.

Attributes:
    FOLDER: The name of the subfolder of a job's folder that contains the job's logged values.
"""

from orch_runtime.curves.file_format import *  # noqa: F403
