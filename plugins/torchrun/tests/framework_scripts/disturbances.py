"""The means by which a test disturbs a script, and sees its steps.

FAULTS lists `KIND:RANK:STEP`, each of which happens once. The file `limit` has the step after which the script waits.
The file `trap` has `SIGNAL RANK COUNT PART`: that rank signals itself at its COUNTth write to a path that contains
PART. After the fault `full`, a rank cannot create files in the Trainer's checkpoint within the save of that step.
"""

import errno
import os
import signal
import sys
import time
from pathlib import Path

RANK = os.environ.get("RANK", "0")
accesses = []
full_folders = []


def note(name, *words):
    with open(name, "a") as file:
        print(*words, file=file)


def is_due(kind, step):
    name = f"{kind}:{RANK}:{step}"
    if name not in os.environ.get("FAULTS", "").split() or os.path.exists(name):
        return False
    Path(name).touch()
    return True


def after_step(step):
    if RANK == "0":
        note("steps", step)
    if is_due("full", step):
        full_folders.append(f"/checkpoint-{step}")
    if is_due("kill", step):
        os.kill(os.getpid(), signal.SIGKILL)
    if is_due("notice", step):  # as from a scheduler, also to the DataLoader's workers
        os.system(f"trap '' TERM; kill -TERM -{os.getpgrp()}")
    while os.path.exists("limit") and step >= int(Path("limit").read_text() or 0):
        time.sleep(0.02)


def spring_trap(event, arguments):
    is_write = event in ("os.mkdir", "os.rename", "os.remove") or (event == "open" and arguments[2] & os.O_WRONLY)
    if not is_write or "-step-" not in str(arguments[0]):
        return
    if event != "os.remove" and any(folder in str(arguments[0]) for folder in full_folders):
        raise OSError(errno.ENOSPC, "No space left on device")
    try:
        name, rank, count, part = Path("trap").read_text().split()
    except FileNotFoundError, ValueError:
        return
    if rank == RANK and part in str(arguments[0]):
        accesses.append(event)
        if len(accesses) == int(count):
            os.remove("trap")
            os.kill(os.getpid(), signal.Signals[name])


sys.addaudithook(spring_trap)
