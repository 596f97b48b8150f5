"""The entry points in ``orch.wrapper`` for the commands of Accelerate and TRL.

Only those libraries' own parsers know what a command line means in the installed version. They import torch, which the
`orch` command must not, so they run in a short-lived process.
"""

import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.wrapper import Unwrapped
from orch_core.hookspecs import hookimpl


@hookimpl
def orch_unwrap_command(name: str, args: Sequence[str]) -> Unwrapped:
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "unwrapped.json")
        command = [sys.executable, "-P", "-m", f"{__package__}.main", str(result), name, *args]
        ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        if ended.returncode:
            lines = ended.stderr.decode(errors="replace").strip().splitlines() or [f"exit code {ended.returncode}"]
            raise ConfigurationError(f"`{name}` cannot be run: {lines[-1]}")
        if not result.exists():  # as after --help
            raise ConfigurationError(f"with these arguments `{name}` does not train: run it without orch")
        return codec.decode(Unwrapped, result.read_bytes())
