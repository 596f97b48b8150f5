"""Jobs in Python: starting and controlling them, and reading their results and curves.

Example::

    import orch_jobs

    job = orch_jobs.launch("train.py", "--lr", 0.01, workers=3)
    job.wait()
    job.curves()["loss"].plot()
    finished = [job.name for job in orch_jobs.jobs() if job.state == "finished"]
"""

from orch_jobs.catalog import Catalog, curves, jobs, load
from orch_jobs.job import Job, Mark, Metric
from orch_jobs.job_handle import JobFailed, JobHandle, JobStopped, attach
from orch_jobs.job_launch import launch

__all__ = [
    "Catalog",
    "Job",
    "JobFailed",
    "JobHandle",
    "JobStopped",
    "Mark",
    "Metric",
    "attach",
    "curves",
    "jobs",
    "launch",
    "load",
]
