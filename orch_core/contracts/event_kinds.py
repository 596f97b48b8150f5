"""The kinds of events in a job's history, each with its severity, its description and where it is displayed.

`Event.kind` is a plain string, because other releases and third-party modes have kinds that are not declared here.
A member equals its string, so compare kinds with ``==``, ``in`` or ``match``, and never with ``is``.
"""

from enum import Flag, StrEnum, auto
from typing import Self


class Severity(StrEnum):
    """The severity of an event, named as in OpenTelemetry."""

    INFO = "INFO"
    WARN = "WARN"
    ERROR = "ERROR"


class Visibility(Flag):
    """Flags that control where an event is displayed.

    By default, a running job prints the event, and `orch status` lists the event only as part of an incident.
    """

    USUAL = 0
    NOTICE = auto()  # `orch status` lists the event even if it belongs to no incident
    QUIET = auto()  # a running job does not print the event, because it is routine or is reported elsewhere


class EventKind(StrEnum):
    """A kind of event that orch records. The values are stored in job folders and exported, so they never change."""

    severity: Severity
    description: str  # as in the table of docs/reference/telemetry.md
    visibility: Visibility
    log_name: str  # the name of the event's OpenTelemetry log record

    def __new__(
        cls,
        value: str,
        severity: Severity = Severity.INFO,
        description: str = "",
        visibility: Visibility = Visibility.USUAL,
    ) -> Self:
        member = str.__new__(cls, value)
        member._value_, member.log_name = value, f"orch.{value}"
        member.severity, member.description, member.visibility = severity, description, visibility
        return member

    def __repr__(self) -> str:
        """Return the string's representation, so that an event looks the same before and after it was stored."""
        return repr(self.value)

    # Views and workers
    VIEW = "view", Severity.INFO, "there is a new view"
    FIRST_STEP = "first-step", Severity.INFO, "the run has made its first step", Visibility.QUIET
    FORMED = "formed", Severity.INFO, "all members hold the state", Visibility.QUIET
    LOST = (
        "lost",
        Severity.ERROR,
        "all holders of the state have died, or `orch torchrun` has started from scratch",
        Visibility.NOTICE,
    )
    WAITING = "waiting", Severity.INFO, "the job waits for a worker that may have the newest state", Visibility.NOTICE
    DIED = "died", Severity.WARN, "a worker has died; with the cause `removed`, orch has ended it"
    REMOVED = (
        "removed",
        Severity.INFO,
        "a view leaves out silent, unreachable, frozen or preempted members",
        Visibility.QUIET,
    )
    RECOVERED = "recovered", Severity.INFO, "the first step after a failure is done"
    RESUMED = (
        "resumed",
        Severity.INFO,
        "training advances after a pause of over 2 s; the cause is `slow` if it waited for one worker",
        Visibility.QUIET,
    )
    COORDINATOR_DIED = "coordinator-died", Severity.WARN, "a coordinator has died"
    EXITED = "exited", Severity.INFO, "a worker has ended normally", Visibility.QUIET

    # The network and the coordinators
    PARTITION = "partition", Severity.WARN, "processes are cut off"
    REFUSED = "refused", Severity.WARN, "a coordinator has lost its log and vote; or all have, and the job starts over"
    HEALED = "healed", Severity.INFO, "a partition is over, or a vote counts again"
    LEADER = "leader", Severity.INFO, "a new leader has taken over"
    COORDINATOR = "coordinator", Severity.INFO, "a coordinator was added or removed"
    MANAGER = "manager", Severity.INFO, "another host runs the launcher, or none can"
    DASHBOARD = "dashboard", Severity.INFO, "another host runs the dashboard, or none can"
    REVIVED = "revived", Severity.WARN, "a new host continues after all had ended"
    QUORUM_LOST = "quorum-lost", Severity.ERROR, "an agent has had no leader for 30 s"
    AGENT_RESTARTED = "agent-restarted", Severity.INFO, "a coordinator's agent was restarted over ssh"
    QUORUM_ABANDONED = (
        "quorum-abandoned",
        Severity.INFO,
        "most coordinators are gone for good, so the agents are stopped",
    )
    RECALLED = "recalled", Severity.WARN, "the only coordinator has rebuilt its lost state"

    # Shards, differing states and resumes
    RECUT = "recut", Severity.INFO, "`--recut-after` has changed the shards, or run out of memory", Visibility.NOTICE
    DIFFERENCE = "difference", Severity.INFO, "the workers' states differ; the step is their last agreement"
    ROLLBACK = "rollback", Severity.INFO, "all workers return to this step's checkpoint"
    ARGUMENTS_CHANGED = (
        "arguments-changed",
        Severity.INFO,
        "the job was resumed with other arguments",
        Visibility.NOTICE | Visibility.QUIET,
    )
    RESTART_ARGS = "restart-args", Severity.INFO, "the script gets `--restart-args`, or no path matches them"

    # The job's code
    CODE_CHANGED = "code-changed", Severity.INFO, "pinned files were edited"
    CODE_MISSING = (
        "code-missing",
        Severity.INFO,
        "an agent cannot fetch the code, and starts no worker",
        Visibility.NOTICE,
    )
    UPDATE = "update", Severity.INFO, "`orch update` has requested a checkpoint"
    UPDATE_TRIAL = "update-trial", Severity.INFO, "all workers restart with the new code"
    UPDATED = "updated", Severity.INFO, "the new code has completed a step", Visibility.NOTICE
    UPDATE_FAILED = "update-failed", Severity.WARN, "the job keeps its old code", Visibility.NOTICE

    # Hangs, hosts and devices
    SLOW = "slow", Severity.WARN, "the others wait for a worker"
    STUCK = "stuck", Severity.WARN, "a worker or its device hangs"
    DEVICE = "device", Severity.ERROR, "a device is out of service"
    EXCUSED = "excused", Severity.INFO, "a worker is replaced after an exception"
    HOST_SET_ASIDE = "host-set-aside", Severity.ERROR, "a bad host gets no more workers"
    HOST_IN_SERVICE = "host-in-service", Severity.INFO, "a host that was set aside is back in service"
    REJECTED = "rejected", Severity.WARN, "a joiner's versions, device or precision differ"
    HOST_SILENT = "host-silent", Severity.WARN, "a host has not reported for 2 s"
    HOST_BACK = "host-back", Severity.INFO, "a silent host reports again"
    LEADER_PAUSED = "leader-paused", Severity.WARN, "the leader stood still for 5 s or more"
    DISK_FULL = "disk-full", Severity.WARN, "a job folder's disk is full"
    DISK_FREED = "disk-freed", Severity.INFO, "a full disk has room again"
    MIXED_HARDWARE = "mixed-hardware", Severity.INFO, "a new kind of hardware has joined", Visibility.NOTICE
    ASSIGNED = "assigned", Severity.INFO, "a slot has got a host"

    # Checkpoints and steps
    CHECKPOINT = "checkpoint", Severity.INFO, "a checkpoint is complete"
    CHECKPOINT_FAILED = "checkpoint-failed", Severity.WARN, "a checkpoint has failed or cannot start", Visibility.NOTICE
    CHECKPOINT_WARNING = "checkpoint-warning", Severity.WARN, "the weights are no longer finite", Visibility.NOTICE
    SPIKE = "spike", Severity.WARN, "the guard reports a spike"
    NON_FINITE = "non-finite", Severity.WARN, "a loss or gradient is not finite"
    SKIPPED = "skipped", Severity.WARN, "a step or range is skipped"
    SLOW_EXCHANGE = (
        "slow-exchange",
        Severity.WARN,
        "the exchange takes longer than the passes; once per run",
        Visibility.NOTICE,
    )

    # Commands, and the end of a job
    SCALE = "scale", Severity.INFO, "the number of workers was changed", Visibility.NOTICE
    DRAIN = (
        "drain",
        Severity.INFO,
        "a worker leaves: on request, for w0, or because a device has failed",
        Visibility.NOTICE,
    )
    EVICT = "evict", Severity.INFO, "a worker or a coordinator's log was declared dead", Visibility.NOTICE
    STOP = "stop", Severity.INFO, "the job was asked to end"
    SETUP_FAILED = "setup-failed", Severity.WARN, "a new worker has failed before its loop", Visibility.NOTICE
    INCOMPLETE = (
        "incomplete",
        Severity.WARN,
        "the main worker has not completed a finished job's script",
        Visibility.NOTICE,
    )
    FINISHED = "finished", Severity.INFO, "all members have ended training with the same weights", Visibility.QUIET
    RESTART = (
        "restart",
        Severity.WARN,
        "the script runs again: all workers died after the last step, or under `orch torchrun`",
        Visibility.NOTICE,
    )
    FAILED = "failed", Severity.ERROR, "the job has failed", Visibility.QUIET
    ENDED = "ended", Severity.INFO, "the job is over", Visibility.QUIET
