"""The key that identifies a run to its consensus plugin, and the refusal of cluster states of other runs.

A plugin on an external store, such as etcd, keeps runs apart by the key. In case it does not, the leader also writes
the key into the cluster state, and every coordinator checks each committed state before it uses it.

The coordinators of a run must arrive at the same key without talking to each other:

* Those that an agent starts derive it from the job's token, name and start time.
* Those that move between hosts take it from the cluster state that their agent has saved. The hosts of such a job can
  disagree on the start time, if its only coordinator was started again and has recovered the state from the workers.
* Those that the user starts by hand share only a command line, which is also repeated to bring a dead one back. With
  `--replica`, they derive the key from the token and the name. Otherwise there is only one coordinator, whose token may
  change with each start, so it keeps its first key. Like the Raft log, both kinds of key outlast a resume, and the
  leader begins the new run from the state of the ended one.

The key of a coordinator that is started by hand says nothing about the rest of its command. So such a coordinator also
refuses a state that would make the job train another script, or with other arguments, than its command says.
"""

import hmac
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.job import SAVED_STATE, JobFile, JobStatus
from orch_core.filesystem import write_atomically
from orch_runtime.protocol.leader.changed_command import contradictions

KEY_FILE = "run-key"  # in the folder of a single coordinator that is started by hand
KEY_LENGTH = 32


@dataclass(frozen=True, slots=True)
class _Job:
    name: str
    script: str = ""
    args: tuple[str, ...] = ()
    seed: int = 0


@dataclass(frozen=True, slots=True)
class _Update:
    id: str


@dataclass(frozen=True, slots=True)
class _Owner:
    """The fields of a cluster state that say whose it is. Decoding only these keeps the check of each commit cheap."""

    job: _Job
    started_at: float
    run_key: str = ""
    status: JobStatus = JobStatus.STARTING
    update: _Update | None = None


@dataclass(frozen=True, slots=True)
class RunIdentity:
    """The run to which a coordinator belongs.

    `has_own_log` is true if the replicas keep the state in their own folders, as with Raft, and not in a shared store.
    """

    job: JobFile
    key: str
    has_own_log: bool = False

    def check(self, document: bytes, *, is_current: bool = True) -> None:
        """Raise ConfigurationError unless the committed `document` is a cluster state of this run.

        A replica that has just started may first replay an outdated state, such as the last one before the job's end.
        Unless the state `is_current`, it is therefore not compared with the command.
        """
        try:
            owner = codec.decode(_Owner, document)
        except MalformedMessage:
            owner = None
        if owner is not None and self._is_own(owner):
            if is_current:
                self._check_command(owner)
            return
        remedy = "give this job a store of its own, or change the plugin to keep runs apart by ReplicaSpec.run_key"
        if self.job.agent_pid == 0:
            remedy = f"start all coordinators with the same --job and token; or {remedy}"
        raise ConfigurationError(
            f"the consensus plugin {self.job.spec.consensus!r} holds the state of another job or run, which job "
            f"{self.job.job} must not use: {remedy}"
        )

    def _check_command(self, owner: _Owner) -> None:
        """Raise ConfigurationError if the state contradicts the user's command, and no new run will replace it."""
        asked = self.job.spec
        other = " and ".join(contradictions(owner.job, asked, is_updated=owner.update is not None))
        if self.job.agent_pid or not other:
            return
        if not owner.status.final:
            raise ConfigurationError(
                f"job {asked.name} was started with {other} and has not ended, so its workers may still train: give "
                f"another --job, or repeat the earlier command and run orch stop first"
            )
        if owner.status is JobStatus.FINISHED and asked.auto_resume:
            raise ConfigurationError(
                f"job {asked.name} has finished with {other}, and --auto-resume never trains a finished job again: "
                f"give another --job, or leave out --auto-resume to begin anew"
            )

    def _is_own(self, owner: _Owner) -> bool:
        is_by_hand = self.job.agent_pid == 0
        if is_by_hand and self.has_own_log:
            # The user may have changed the token, and with it the key. The log cannot be a stranger's, because it
            # comes from this replica's folder or from a peer that knows the new token.
            return owner.job.name == self.job.job
        if owner.run_key:
            return owner.run_key == self.key
        # Earlier releases wrote no key. Hosts that the user starts one by one have different start times.
        cluster = self.job.spec.cluster
        knows_start = not is_by_hand and (cluster is None or bool(cluster.backend))
        return owner.job.name == self.job.job and (owner.started_at == self.job.started_at or not knows_start)


def identify(job: JobFile, folder: Path) -> RunIdentity:
    """Return the identity of the run of the coordinator whose replica has `folder`. Raises OSError."""
    if job.agent_pid == 0:
        return RunIdentity(job, _first_key(job, folder / KEY_FILE) if job.is_short_form else _derive_key(job, None))
    saved_key = _saved_key(folder.parent / SAVED_STATE) if job.spec.coordinators_move else ""
    return RunIdentity(job, saved_key or _derive_key(job, job.started_at))


def _first_key(job: JobFile, file: Path) -> str:
    if not file.exists():
        write_atomically(file, _derive_key(job, job.started_at).encode(), mode=0o600)
    return file.read_text(errors="replace")


def _saved_key(file: Path) -> str:
    """Return the key in an agent's saved cluster state, or "" if no leader has written one yet."""
    try:
        return codec.decode(_Owner, file.read_bytes()).run_key
    except FileNotFoundError, MalformedMessage:
        return ""


def _derive_key(job: JobFile, started_at: float | None) -> str:
    message = codec.encode(["orch run key", job.job, started_at])
    return hmac.new(job.token.encode(errors="surrogateescape"), message, "sha256").hexdigest()[:KEY_LENGTH]
