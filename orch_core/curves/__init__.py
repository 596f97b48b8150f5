"""The recording of the values that a script logs, in the folder ``curves`` of its job.

All members of a view have the same values, so each host keeps a complete copy of the steps in which it took part.

==================  ==========================================================================
`shared_buffer.py`  passes rows from a worker to its agent, in shared memory
`file_format.py`    the files and their lines; ``docs/curves.md`` documents the same format
`open_files.py`     appends lines to a file, in an agent
`compaction.py`     merges those files into larger blocks and thins out old steps, in an agent
`reader.py`         returns a job's curves across deaths and resumes
==================  ==========================================================================
"""
