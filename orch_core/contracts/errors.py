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
    """A use of ``epochs``, ``batches`` or a batch that cannot produce the same weights on all workers."""


class NeedsTorchrun(ConfigurationError):
    """A refusal of a feature that `orch run` does not support, but `orch torchrun` does.

    `processes` is the number of processes that the script asks for, or 0 if any number will do.
    """

    def __init__(self, message: str, processes: int = 0) -> None:
        super().__init__(message)
        self.processes = processes


class MalformedMessage(OrchError):
    """An error for invalid data received from a peer or read from a file."""


class Unreachable(OrchError):
    """A temporary failure: no coordinator responds, none is the leader, or the checkpoint store is unavailable."""


class LeadershipLost(OrchError):
    """An error reporting that this replica no longer leads, or cannot know whether its last write was committed."""


class ViewBroken(OrchError):
    """An internal signal that the current view's communication group is closed. It never reaches a script."""


class BadStep(OrchError):
    """The error with which the guard ends a job, because of a step or of weights that are not finite.

    `shard` and `samples` are those at fault, if known. `remedy` has options of `orch run` that get past the step.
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
        self.step, self.shard, self.samples, self.remedy = step, shard, samples, remedy


class StrategyError(OrchError):
    """A violation of the gradient sync contract by a strategy."""
