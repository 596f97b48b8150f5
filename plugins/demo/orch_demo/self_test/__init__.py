"""The self-test of `orch doctor --train`, which trains with real jobs on this machine and compares their weights.

`command` runs the *parts* of the table in `parts`, and reports their results. A part receives a `Workspace`, in which
it starts the files of `scripts` as a user would. Only those scripts and `script_support` import PyTorch, so a device
that hangs cannot block the command itself.
"""
