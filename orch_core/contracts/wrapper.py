"""The description of a *wrapper*: a command such as `accelerate launch`, which starts a script in other processes."""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Wrapper:
    """A launch command such as `accelerate launch`, and the settings with which it would start the script.

    Attributes:
        words: The command line, without the script's own arguments.
        environment: The environment variables that the command sets for the script.
        processes: The total number of processes on all hosts, or 0 for a single one that the user has not named.
        hosts: The number of hosts.
        threads: The number of torch threads in each process.
        uses_all_devices: Whether the command starts one process for each GPU. `processes` then counts this host's.
    """

    words: tuple[str, ...]
    environment: Mapping[str, str] = field(default_factory=dict)
    processes: int = 0
    hosts: int = 1
    threads: int = 1
    uses_all_devices: bool = False


@dataclass(frozen=True, slots=True)
class Unwrapped:
    """The script that a launch command such as `accelerate launch` would start. orch runs this script directly.

    Attributes:
        script: The path of the script, or the name of a module.
        module: Whether `script` is the name of a module, as in ``python -m``.
        args: The script's arguments.
        wrapper: The launch command and its settings, if there is a launch command.
        needs_torchrun: The name of a requested feature that only `orch torchrun` supports, such as "FSDP", or "".
        messages: Notes to show to the user. Mention every setting of the command that has no effect under orch.
    """

    script: str
    module: bool = False
    args: tuple[str, ...] = ()
    wrapper: Wrapper | None = None
    needs_torchrun: str = ""
    messages: tuple[str, ...] = ()
