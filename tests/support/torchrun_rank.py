"""Runs a script as a rank of plain torchrun, and exits without finalizing Python: ``torchrun_rank.py SCRIPT [ARGS]``.

A gloo thread frees a collective's tensors after the caller has got the result, and needs the GIL for that. If the
interpreter is being finalized by then, the process aborts with "terminate called without an active exception". If a DDP
model frees the destroyed process group, it waits for that thread while it holds the GIL, and the process hangs. On a
busy machine both happen to scripts whose last collective is near their end, so the group is never destroyed here.
"""

import os
import runpy
import sys

if __name__ == "__main__":
    import torch.distributed

    torch.distributed.destroy_process_group = lambda group=None: None
    del sys.argv[0]
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)
