"""The description of a *wrapper*: a command such as `accelerate launch`, which starts a script in other processes."""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Wrapper:
    """A wrapper's command line, and the settings that it would give to the script."""

    words: tuple[str, ...]  # followed by the script's arguments, they are the whole command
    environment: Mapping[str, str] = field(default_factory=dict)  # the variables that it sets for the script
    processes: int = 0  # on all hosts together; 0: the user has given no count
    hosts: int = 1
    threads: int = 1  # of torch, in each process


@dataclass(frozen=True, slots=True)
class Unwrapped:
    """The script that a command line runs, which orch's workers run directly."""

    script: str
    module: bool = False  # `script` is a module, as in ``python -m``
    args: tuple[str, ...] = ()
    wrapper: Wrapper | None = None
    needs_torchrun: str = ""  # a setting that `orch run` does not support, such as "FSDP"
    messages: tuple[str, ...] = ()  # for the user; they name every setting that has no effect
