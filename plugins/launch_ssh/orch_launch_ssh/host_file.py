"""The reader of host files, in the forms of Open MPI and DeepSpeed (`h1 slots=8`) and of MPICH (`h1:8`)."""

import os
import re
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError

_COUNT = r"[1-9][0-9]{0,5}"
_LINE = re.compile(
    rf"""(?P<host> (\w[\w.@-]*@)? (\w[\w.-]* | [0-9a-f]*:[0-9a-f]*:[0-9a-f:.]*(%\w+)?) )  # a name, or an IPv6 address
    ( (: | \s+slots\s*=\s*) (?P<slots>{_COUNT}) )?
    ( \s+max[-_]slots\s*=\s* (?P<most>{_COUNT}) )?""",
    re.VERBOSE | re.IGNORECASE,
)


def read(file: str) -> dict[str, int | None]:
    """Return the hosts of a file in order, each with its number of slots if it has one. Raises ConfigurationError.

    A host that is repeated without a number has a slot for each line, as in the node files of batch schedulers.
    """
    entries: dict[str, list[int]] = {}
    for number, line in enumerate(_text(file).splitlines(), 1):
        if not (entry := line.partition("#")[0].strip()):
            continue
        if (found := _LINE.fullmatch(entry)) is None:
            raise ConfigurationError(f"{file}, line {number}: write HOST or HOST slots=N, with N from 1, not {entry!r}")
        counts = entries.setdefault(found["host"], [])
        counts.append(int(found["slots"] or found["most"] or 0))
        if len(counts) > 1 and any(counts):
            raise ConfigurationError(f"{file}, line {number}: {found['host']} is listed again: give its slots once")
    if not entries:
        raise ConfigurationError(f"{file} lists no hosts: write one on each line, such as `h1 slots=8`")
    counts_lines = any(len(counts) > 1 for counts in entries.values())
    return {host: counts[0] or (len(counts) if counts_lines else None) for host, counts in entries.items()}


def _text(file: str) -> str:
    try:
        return Path(os.path.expanduser(file)).read_text("utf-8-sig")
    except OSError as error:
        raise ConfigurationError(f"the host file {file!r} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"the host file {file!r} cannot be read: save it as UTF-8") from error
