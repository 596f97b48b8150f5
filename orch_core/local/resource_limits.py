"""The limits of this host on open files, processes and memory, and whether a job fits within them.

A job that hits one of them later fails in ways that look like faults of workers or of the network. So orch raises what
it may raise, and refuses at the start what cannot fit. The needs below are lower bounds: a script needs more.
"""

import contextlib
import resource

WANTED_FILES = 65_536  # some programs close or scan all possible descriptors, which takes long with a billion


def raise_file_limit() -> None:
    """Raise this process's soft limit on open files as far as is useful and permitted. Its children inherit that."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = WANTED_FILES if hard == resource.RLIM_INFINITY else min(WANTED_FILES, hard)
    if 0 <= soft < wanted:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
