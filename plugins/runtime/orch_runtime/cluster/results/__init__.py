"""The transfer of a job's results from the workers' hosts to the submitting host, for `orch run --on`.

Before its host is gone, an agent offers what would not outlive the job there: the last and the best checkpoint, and
the files of ``run.save``. It also offers a local copy of a checkpoint that the job's store has failed to take. The
submitting host reads what it lacks, from one host at a time. Workers that start without a state read it back.
"""
