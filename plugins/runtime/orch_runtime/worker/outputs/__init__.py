"""The protection of a script's files when its code runs again, on a new worker or in a resumed job.

This package never bases a decision on the script's source code. It observes the script's file operations
(:mod:`.file_events`), and keeps a list of the written paths (`local/output_record.py`). The *set-up* is the part of
the script before its training loop, and the *main worker* is `w0`. :mod:`.script_outputs` connects these modules:

* :mod:`.training_writes` records which files the script writes during and after training.
* :mod:`.repeated_setup` backs up those files before a new worker's set-up deletes or overwrites them.
* :mod:`.setup_links` restores a symbolic link that another run of the set-up has redirected.
* :mod:`.setup_attempts` decides whether a set-up runs once more, and which of those files it then sees.
* :mod:`.setup_retry` retries a set-up that fails because output files exist. :mod:`.hidden_paths` then hides them.
* :mod:`.own_checkpoints` keeps a set-up from loading checkpoints that the script has saved itself.
* :mod:`.interrupted_block` decides whether it is safe to repeat the code in which the main worker has died.
* :mod:`.setup_subprocesses` backs up those files before a set-up starts a process, whose file operations are unseen.
* :mod:`.main_progress` records the last of the :mod:`.loop_points` that the main worker has passed.
* :mod:`.log_marks` removes the rows of steps that run again, and :mod:`.once_writes` those of a repeated `run.once`.
* :mod:`.setup_appends` removes the lines that a set-up has appended again.
* :mod:`.shared_logs` and :mod:`.single_trackers` leave logs and tracker runs to the main worker.
* :mod:`.updated_files` restores the files that such steps have read and written back.
* :mod:`.contested_paths` explains an error that comes from several workers using one path.
* :mod:`.old_stops` reads what release 0.1 has recorded at a stop.
* :mod:`.doubled_rows`, :mod:`.pass_writes` and :mod:`.differences` find files that differ from plain Python's.
"""
