"""The exceptions that orch raises, with one class for each way in which a caller can react.

::

    OrchError
    ├── ConfigurationError      the user must change something; exit 2
    │   ├── PluginError         ... about which plugins are installed or selected
    │   ├── LoopError           ... about how the script uses the training loops
    │   └── NeedsTorchrun       ... or run the script with `orch torchrun`; the worker adds that command
    ├── MalformedMessage        invalid data from a peer or a file: discard and report it
    ├── Unreachable             no coordinator, leader or store is available: retry later
    ├── LeadershipLost          stop leading; another replica may write the cluster state now
    ├── ViewBroken              leave the view and wait for the next one; never reaches a script
    ├── BadStep                 the guard stops the job; exit 1
    └── StrategyError           a sync strategy violates its contract; exit 1
"""


class OrchError(Exception):
    """The base class of all errors that orch raises deliberately. The message is one sentence on what to do."""


class ConfigurationError(OrchError):
    """An error that the user must fix by changing a flag, a file or the script. Retrying does not help."""


class PluginError(ConfigurationError):
    """An error about a plugin that is unknown, duplicated, outdated or broken, or about its options."""


class LoopError(ConfigurationError):
    """An error for a training loop that uses orch in a way that cannot give the same weights on all workers."""


class NeedsTorchrun(ConfigurationError):
    """An error for a script that uses a feature which `orch torchrun` supports, but `orch run` does not.

    Args:
        message: The text to show to the user.
        processes: The number of processes that the script requires, or 0 if any number works. Also an attribute.
        is_distributed: Whether the feature is meant for several processes, as FSDP is. Also an attribute.
    """

    def __init__(self, message: str, processes: int = 0, *, is_distributed: bool = False) -> None:
        super().__init__(message)
        self.processes = processes
        self.is_distributed = is_distributed


class MalformedMessage(OrchError):
    """An error for invalid data received from a peer or read from a file."""


class Unreachable(OrchError):
    """A temporary failure: no coordinator responds, none is the leader, or the checkpoint store is unavailable."""


class LeadershipLost(OrchError):
    """An error for a coordinator that is no longer the leader, or cannot know whether its last write was committed."""


class ViewBroken(OrchError):
    """An internal signal that the connections between the current workers are closed. It never reaches a script."""


class BadStep(OrchError):
    """The error that ends a job when the guard plugin rejects a step, or when the weights contain NaN or infinity.

    Every argument except `message` is also an attribute of the error.

    Args:
        message: The text to show to the user.
        step: The number of the bad step.
        shard: The index of the shard (micro-batch) at fault, if known.
        samples: The indices of the samples at fault, if known.
        remedy: The options of `orch run` with which a resumed job can get past the step.
    """

    def __init__(
        self,
        message: str,
        step: int,
        shard: int | None = None,
        samples: tuple[int, ...] = (),
        remedy: tuple[str, ...] = (),
    ) -> None:
        super().__init__(message)
        self.step = step
        self.shard = shard
        self.samples = samples
        self.remedy = remedy


class StrategyError(OrchError):
    """An error for a gradient sync plugin that breaks a rule of :class:`~orch_core.dataplane.GradientSync`."""
