"""Read access to jobs and their curves, for `orch jobs`, notebooks and the dashboard's Runs page.

Example::

    import orch_jobs

    orch_jobs.curves("first")["loss"].plot()
    finished = [job.name for job in orch_jobs.jobs() if job.state == "finished"]
"""

from orch_jobs.catalog import Catalog, curves, jobs, load
from orch_jobs.job import Job, Mark, Metric

__all__ = ["Catalog", "Job", "Mark", "Metric", "curves", "jobs", "load"]
