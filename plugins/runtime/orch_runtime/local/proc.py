"""Readers for /proc (proc(5)): a process's state, threads, environment, open files and signal handlers."""

import contextlib
import os
import zlib
from collections.abc import Iterator
from pathlib import Path

# Fields of stat, counted from the state.
STATE = 0
FLAGS = 6
EXIT_STATUS = 49

EXITING = 0x4  # the kernel's PF_EXITING, in FLAGS
CPU_TIMES = slice(11, 15)  # user and kernel time of the process and of its ended children, in clock ticks
ARGUMENTS = slice(45, 49)  # start and end addresses of the arguments and of the environment


def fields(stat: bytes) -> list[bytes]:
    """Return the fields of /proc/PID/stat that follow the process name, which may contain spaces and parentheses."""
    return stat.rpartition(b")")[2].split()


def state(pid: int) -> str:
    """Return a process's state letter, such as "T" (stopped) or "Z" (zombie), or "" if the process does not exist."""
    try:
        return fields(Path(f"/proc/{pid}/stat").read_bytes())[STATE].decode()
    except OSError, IndexError:
        return ""


def is_ending(pid: int) -> bool:
    """Return whether a process has begun to exit or no longer exists.

    If the exit of a process has closed one of its sockets, the result is already True when the other end notices.
    """
    try:
        return bool(int(fields(Path(f"/proc/{pid}/stat").read_bytes())[FLAGS]) & EXITING)
    except OSError, IndexError:
        return True


def threads(pid: int) -> Iterator[int]:
    """Yield the thread ids of a process and of all its descendants."""
    try:
        tasks = [int(name) for name in os.listdir(f"/proc/{pid}/task")]
    except OSError:
        return  # it has ended
    for task in tasks:
        yield task
        try:
            children = Path(f"/proc/{pid}/task/{task}/children").read_text().split()
        except OSError:
            continue
        for child in children:
            yield from threads(int(child))


def wants_cpu(pid: int) -> bool:
    """Return whether a thread of a process, or of a descendant, is running or waiting for a CPU or a disk."""
    return any(state(thread) in ("R", "D") for thread in threads(pid))


def marked(text: str) -> list[int]:
    """Return the ids of all other live processes whose environment contains `text`, such as "NAME=value"."""
    pids = []
    for pid in (int(name) for name in os.listdir("/proc") if name.isdecimal()):
        with contextlib.suppress(OSError):  # it has ended, or belongs to another user
            if os.fsencode(text) in Path(f"/proc/{pid}/environ").read_bytes() and state(pid) not in ("Z", "X", ""):
                pids.append(pid)
    return [pid for pid in pids if pid != os.getpid()]


def is_ours() -> bool:
    """Return whether /proc is mounted for this process's PID namespace, so that the PIDs in it are valid here."""
    try:
        return os.readlink("/proc/self") == str(os.getpid())
    except OSError:
        return False


def namespace() -> str:
    """Return eight characters that identify this process's PID namespace and differ between containers and hosts."""
    try:
        inode = os.stat("/proc/self/ns/pid").st_ino
        booted = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    except OSError:
        return "unknown-"
    return f"{zlib.crc32(booted + str(inode).encode()):08x}"


def own_files() -> dict[int, str]:
    """Map each open file descriptor of this process to its target, such as a path or "socket:[123]"."""
    targets = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # the descriptor with which the folder was read
            targets[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return targets


def catches(pid: int, number: int) -> bool:
    """Return whether process `pid` has a handler for signal `number`."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return False
    caught = next((line.split()[1] for line in lines if line.startswith("SigCgt:")), "0")
    return bool(int(caught, 16) >> (number - 1) & 1)
