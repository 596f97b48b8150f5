"""Parsers for the values of torchrun's flags. Each error is one sentence that quotes the value, with exit code 2."""

import math
import os
import re
import signal
import subprocess
import sys

from orch_core.contracts.address import joined
from orch_runtime.api.cli import MOST_WORKERS, refuse

# These options tune torchrun's own rendezvous, which orch's coordinators replace.
CONF_WITHOUT_EFFECT = ("read_timeout", "close_timeout", "heartbeat_timeout", "store_type", "use_libuv")
COUNT_DEVICES = "import sys, torch.distributed.run as run; print(run.determine_local_world_size(sys.argv[1]))"


def hosts(text: str) -> tuple[int, int]:
    """Parse `--nnodes` into the smallest and the largest number of hosts."""
    found = re.fullmatch(r"(\d+)(?::(\d+))?", text)
    if found is None or not 0 < int(found[1]) <= int(found[2] or found[1]) <= MOST_WORKERS:
        refuse(f"--nnodes {text} is wrong: give a number of hosts, such as 2, or a range, such as 2:4")
    return int(found[1]), int(found[2] or found[1])


def processes(text: str, *, is_remote: bool) -> int:
    """Parse `--nproc-per-node`. For a kind of device, torch counts them in another process."""
    if re.fullmatch(r"-?\d+", text):
        if not 0 < int(text) <= MOST_WORKERS:
            refuse(f"--nproc-per-node must be between 1 and {MOST_WORKERS}, not {text}")
        return int(text)
    if is_remote:
        refuse(f"--nproc-per-node {text} does not work with --on, because this host cannot count there: give a number")
    counted = subprocess.run(
        [sys.executable, "-P", "-c", COUNT_DEVICES, text], capture_output=True, text=True, check=False
    )
    if counted.returncode:
        why = (counted.stderr.strip().splitlines() or ["torch has failed"])[-1].removeprefix("ValueError: ")
        refuse(f"--nproc-per-node {text}: {why.rstrip('.')}; give a number, cpu, gpu or auto")
    return int(counted.stdout.split()[-1])


def streams(flag: str, text: str | None, count: int) -> tuple[int, ...]:
    """Parse `--redirects` or `--tee` into one value for each of `count` local ranks."""
    if text is None or re.fullmatch(r"[0-3]", text):
        return (int(text),) * count if text else ()
    if not re.fullmatch(r"\d+:[0-3](,\d+:[0-3])*", text):
        refuse(
            f"{flag} {text} is wrong: give 1 for stdout, 2 for stderr or 3 for both, or by local rank, as in 0:3,1:2"
        )
    by_rank = {int(rank): int(bits) for rank, bits in (pair.split(":") for pair in text.split(","))}
    return tuple(by_rank.get(rank, 0) for rank in range(count))


def shown_ranks(text: str | None) -> tuple[int, ...]:
    """Parse `--local-ranks-filter`."""
    if text and not re.fullmatch(r" *\d+ *(, *\d+ *)*", text):
        refuse(f"--local-ranks-filter {text} is wrong: give local ranks, such as 0,1")
    return tuple(map(int, text.split(","))) if text else ()


def signals(text: str) -> str:
    """Validate `--signals-to-handle`, and return it without spaces."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    for name in names:
        if name not in signal.Signals.__members__ or name in ("SIGKILL", "SIGSTOP", "SIGCHLD"):
            refuse(f"--signals-to-handle: {name} is not a signal that can be handled, such as SIGUSR1")
    return ",".join(names)


def log_dir(text: str | None) -> str:
    """Validate `--log-dir`. A relative path stays relative, because each host has its own working directory."""
    if text and os.path.isfile(text):
        refuse(f"--log-dir {text} is a file: name a folder")
    return text or ""


def rendezvous_options(text: str | None) -> dict[str, float]:
    """Parse `--rdzv-conf` into those of its options that have an effect. `is_host` becomes 0 or 1."""
    found: dict[str, float] = {}
    for pair in filter(None, map(str.strip, (text or "").split(","))):
        key, _, value = (part.strip() for part in pair.partition("="))
        if key == "is_host":
            found[key] = value.lower() in ("1", "true", "t", "yes", "y")
        elif key in ("join_timeout", "timeout", "last_call_timeout", "keep_alive_interval"):
            if not re.fullmatch(r"\d+(\.\d*)?", value) or math.isinf(float(value)):
                refuse(f"--rdzv-conf {pair} is wrong: give a number of seconds")
            found["join_timeout" if key == "timeout" else key] = float(value)
        elif key == "keep_alive_max_attempt":
            if not re.fullmatch(r"\d{1,9}", value):
                refuse(f"--rdzv-conf {pair} is wrong: give a whole number")
            found[key] = int(value)
        elif key not in CONF_WITHOUT_EFFECT:
            refuse(f"--rdzv-conf {key} is not supported by orch torchrun: leave it out")
    return found


def endpoint(flag: str, text: str, default_port: int) -> str:
    """Parse ``HOST``, ``HOST:PORT`` or ``[IPv6]:PORT`` into an address."""
    found = re.fullmatch(r"(?:\[([^\]]+)\]|([^:\s]+))(?::(\d{1,5}))?", text.strip())
    if found is None or not 0 < (port := int(found[3] or default_port)) < 65_536:
        refuse(f"{flag} {text} is wrong: give HOST:PORT, with the same port on all hosts")
    return joined(found[1] or found[2], port)
