"""Runs a script as a rank of plain torchrun, and exits without finalizing Python: ``torchrun_rank.py SCRIPT [ARGS]``.

A gloo thread frees a collective's tensors after the caller has got the result, and needs the GIL for that. If the
interpreter is being finalized by then, the process aborts with "terminate called without an active exception". On a
busy machine that happens to any script whose last collective is near its end.
"""

import os
import runpy
import sys

if __name__ == "__main__":
    del sys.argv[0]
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    names = runpy.run_path(sys.argv[0], run_name="__main__")  # kept, because freeing a process group can deadlock
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)
