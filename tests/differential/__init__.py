"""The differential test, which checks on composed training scripts that orch does not change what a script does.

`cases` draws idioms and faults from a seed, and `scripts` turns the idioms into a script. `runs` runs that without
orch, and with orch undisturbed, with a kill, and with a stop and a resume. `contents` parses the files, `comparison`
lists the differences, and `verdicts` decides whether orch has stopped for them. `python -m tests.differential` runs
many seeds.
"""
