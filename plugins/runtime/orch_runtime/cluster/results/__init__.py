"""The transfer of a job's results from the workers' hosts to the host where the user ran `orch run --on`.

A remote host's disk may vanish when the job ends. So before an agent exits, it offers the last checkpoint, the best
checkpoint and the script's own files. It also offers any checkpoint that was saved locally because writing
to the job's checkpoint store failed.

The user's host downloads the files that it lacks, from one agent at a time. New workers that have no training state can
later download the checkpoints from there.
"""
