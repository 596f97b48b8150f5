"""The status lines that remote agents print for the host that submitted the job.

They tell that host where the coordinators are and how the job has ended. Printed output is used because it can be
fetched with every kind of scheduler, even after an agent has exited. So the status is available without a shared file
system, and even when none of the job's processes is running.
"""

import json
import re
from contextlib import suppress
from dataclasses import dataclass

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState, Replica
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.summary import Summary

LINE = re.compile(rb"^orch: record (\{.*\})\r?\n", re.MULTILINE)
LEADERLESS = 'record {"leader":null}'  # the message that an agent repeats while it has no leader


@dataclass(frozen=True, slots=True)
class Record:
    """A status line that a remote agent prints for the host that submitted the job.

    It lists the job's current coordinators and hosts, and includes the job's summary once the job has ended.
    """

    started_at: float  # identifies the run
    revision: int
    coordinators: tuple[Replica, ...]
    coordinators_total: int
    hosts: tuple[str, ...]  # see `ClusterState.hosts_in_use`
    summary: Summary | None = None


@dataclass(frozen=True, slots=True)
class Holding:
    """An agent's report on the checkpoints and saved files that exist only on its host.

    It also states whether they have been copied to the host that submitted the job.
    """

    is_delivered: bool
    places: tuple[str, ...] = ()  # some of their paths on that host
    files: tuple[str, ...] = ()  # some of the script's, relative to its directory if they are inside it
    ran_end: bool = False  # its main worker has completed the script, so no other host need have the same files

    def message(self) -> str:
        """Encode this report as a line of agent output."""
        return _line(self)


def message(state: ClusterState, summary: Summary | None = None) -> str:
    """Format the line that a remote agent prints to tell the host that submitted the job about its status.

    The line lists the job's coordinators and hosts, and includes `summary` if one is given. It consists of the word
    "record" and a JSON object. The JSON is ASCII without spaces, so that formatting for a terminal cannot alter it.
    """
    hosts = tuple(sorted(state.hosts_in_use))
    record = Record(state.started_at, state.revision, state.coordinators, state.coordinators_total, hosts, summary)
    return _line(record)


def holding(output: bytes) -> Holding | None:
    """Parse a remote agent's `output`, and return its last report about its checkpoints and saved files.

    The report tells whether they have reached the host that submitted the job. Return None if there is no such report.
    """
    found = [text for text in LINE.findall(output) if b'"is_delivered":' in text[:20]]
    with suppress(MalformedMessage, IndexError):
        return codec.decode(Holding, found[-1])
    return None


def _line(value: Record | Holding) -> str:
    return "record " + json.dumps(codec.to_json(value), separators=(",", ":")).replace(" ", "\\u0020")


def reports_no_leader(output: bytes) -> bool:
    """Return whether an agent's output has a complete line which reports that the agent cannot reach a leader."""
    return any(b"record " + text == LEADERLESS.encode() for text in LINE.findall(output))


def newest(known: Record | None, output: bytes, started_at: float) -> Record | None:
    """Return the newest job status that a remote agent has printed in `output`.

    `known` is the newest status that the caller has seen so far. It is returned if the output has no newer one.
    `started_at` is the job's start time, and lines from other starts of the job are ignored.
    """
    records = [] if known is None else [known]
    for text in LINE.findall(output):
        with suppress(MalformedMessage):  # another kind of line, or cut off by the agent's death
            records.append(codec.decode(Record, text))
    ours = [record for record in records if record.started_at == started_at]
    return max(ours, key=_rank, default=None)


def _rank(record: Record) -> tuple[bool, bool, int]:
    """Return a key that sorts the job statuses printed by agents from the oldest to the newest.

    A status with the summary of the ended job is newer than one without. Among summaries, one that names a final
    checkpoint is newer. Remaining ties are broken by the revision number of the cluster state.
    """
    return record.summary is not None, bool(record.summary and record.summary.final_checkpoint), record.revision
