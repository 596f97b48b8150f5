"""The check that all members have the same data, before the first step that they compute together counts.

The members' cursors show that they read the same indices, but an index may stand for another sample on each host. So in
the first step after a start, a resume or a join, every member reads the same few samples, and sends a summary in its
report (see :mod:`orch_runtime.worker.data.sample_probes`). Other steps read and send nothing.

If the summaries differ, the samples may just be random. Every member then reads them several times more, and a second
exchange establishes whether any difference is repeatable.
"""

import json
from collections.abc import Callable, Sequence

import msgspec

from orch_core.contracts.ids import WorkerId
from orch_runtime.dataplane.step.step_results import Decision
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.data.sample_probes import Probe, differing_fields, differs, is_repeatable
from orch_runtime.worker.diagnostics.divergence_messages import StatesDiffer, data_differ
from orch_runtime.worker.step.data_position import DataPosition, ProbedLoop

REPEATS = 4  # further reads of samples that differ between members

_PROBE = msgspec.msgpack.Decoder(Probe)


class DataComparison:
    """The part of a worker that checks that all members get the same samples from their data sets."""

    def __init__(self, position: DataPosition) -> None:
        self._position = position
        self._compared: dict[int, set[WorkerId]] = {}  # by the number of the loop: the members at its latest step
        self._members: dict[int, Sequence[WorkerId]] = {}  # of each view in which the open step has reached a barrier
        self._probes: list[Probe] = []  # this member's reads for the open step

    @property
    def _loop(self) -> ProbedLoop | None:
        """The loop whose samples the open step reads, or None if it reads none."""
        return self._position.probed_loops.get(self._position.history.cursor.kind)

    def report(self, plan: Plan) -> bytes:
        """Return a summary of a few samples if the view has a new member, and otherwise nothing."""
        if (loop := self._loop) is None:
            return b""
        workers = self._members[plan.view.number] = plan.view.workers
        if len(workers) == 1 or self._compared.get(loop.number, set()).issuperset(workers):
            return b""
        self._probes = self._probes or loop.probe(1)  # a step may reach its barrier in several views
        return msgspec.msgpack.encode(self._probes[0]) if self._probes and self._probes[0].fields else b""

    def check(self, results: Decision, gather: Callable[[str], Sequence[str]]) -> None:
        """Raise StatesDiffer if the members' reports in `results` show that their data differ.

        All members must call this together. `gather` all-gathers a string, and raises ViewBroken if the view ends.
        """
        sent = {part.member: _PROBE.decode(part.data_probe) for part in results.parts if part.data_probe}
        if len(sent) < 2 or not (names := differing_fields([*sent.values()])):
            return
        assert self._loop is not None
        own = [*self._probes, *self._loop.probe(REPEATS)] if self._probes else []
        votes = gather(json.dumps([name for name in names if not is_repeatable(name, own)]))
        unrepeatable = {name for vote in votes for name in json.loads(vote)}
        if repeatable := [name for name in names if name not in unrepeatable]:
            name = repeatable[0]
            first = min(sent)
            other = next(member for member, probe in sent.items() if differs(name, sent[first], probe))
            workers = self._members[results.ended_in]
            raise StatesDiffer(data_differ(workers[first], workers[other], name, self._position.history.cursor))

    def apply(self, results: Decision) -> None:
        """Record that the step with these `results` counts, so that its members need not compare their data again."""
        if (loop := self._loop) is not None:
            self._compared[loop.number] = {*self._members.get(results.ended_in, ())}
            self._members.clear()
            self._probes = []
