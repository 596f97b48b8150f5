"""Reading partitioned weights, such as embedding tables, whose blocks are spread over members that may fail.

For each block, a worker first asks one member that holds it in the view that the worker's script is using. That member
may no longer have it, because a block can move while the reader is still in the previous step. If so, the worker asks
each member of the newest view that it knows of. If all copies of a block are lost, the worker keeps asking until the
next view change ends its process.
"""

import hashlib
import itertools
import logging
import time
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from orch_core.contracts.errors import Unreachable
from orch_core.contracts.ids import WorkerId, is_server
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.servers.block_server import BlockServer, Question
from orch_runtime.worker.servers.held_blocks import HeldBlocks, Message
from orch_runtime.worker.view.control_bridge import ControlBridge
from orch_runtime.worker.view.script_ends import ABSENCE_S

PATIENCE_S = 1.0  # then another copy is tried. This doubles with each further attempt, for overloaded hosts
MOST_DOUBLINGS = 6
RETRY_S = 0.002  # the pause between attempts, which doubles likewise
SHUNNED_S = 5.0  # how long a member that has not answered is asked last
JOINER_ATTEMPTS = 3
HASHED_AT_ONCE = 8  # blocks
WAITING = "waits for the holder of a block"

logger = logging.getLogger(__name__)


class VersionGone(Exception):
    """An error raised when a joiner reads partitioned weights as of a step that the members can no longer provide."""


@dataclass(eq=False, repr=False)
class BlockReader:
    """The client with which worker `me` reads blocks of partitioned weights from the members that hold them.

    `holders_of` is a function that returns the workers that were last known to hold a block.
    """

    me: WorkerId
    bridge: ControlBridge
    server: BlockServer
    holders_of: Callable[[HeldBlocks, int], Sequence[WorkerId]]

    def __post_init__(self) -> None:
        self._links = self.bridge.request_links
        self._offset = zlib.crc32(self.me.encode())  # spreads the readers of a popular block over its copies
        self._shunned_until: dict[WorkerId, float] = {}

    def read(self, held: HeldBlocks, request: Message, blocks: Collection[int]) -> list[tuple[Message, Message]]:
        """Read the partitioned weights that `request` asks for, such as table rows, from the members that hold them.

        Several members may each answer a part of the request. Return a list of (partial request, answer) pairs.

        The weights are read as of this worker's step, even if their holders are further on. Raises VersionGone if the
        holders no longer have such old values.
        """
        answers = self._gather(held, Question.READ, blocks, request)
        return [(held.state.select(request, answer.header["blocks"]), answer.tensors) for answer in answers]

    def sha256(self, held: HeldBlocks, is_too_late: Callable[[], bool]) -> str:
        """Return one SHA-256 of a set of partitioned weights, computed from the hashes of all its blocks.

        Give up and return "" as soon as `is_too_late()` returns True. Raises VersionGone if the members no longer have
        the weights as of this worker's step.
        """
        hashes: dict[int, str] = {}
        own_blocks = held.blocks
        # Its own blocks come first, so that all holders hash at the same time.
        blocks = sorted(range(held.state.layout.count), key=lambda block: block not in own_blocks)
        for start in range(0, len(blocks), HASHED_AT_ONCE):
            if is_too_late():
                return ""
            for answer in self._gather(held, Question.HASH, blocks[start : start + HASHED_AT_ONCE]):
                hashes.update(zip(answer.header["blocks"], answer.header["hashes"], strict=True))
        return hashlib.sha256("".join(hashes[block] for block in sorted(hashes)).encode()).hexdigest()

    def _gather(
        self, held: HeldBlocks, question: Question, blocks: Collection[int], request: Message = ()
    ) -> list[Blob]:
        """Send `question` to members until it is answered for all `blocks` of weights, and return the answers.

        Each block occurs in exactly one answer.
        """
        header = {"question": question, "name": held.name, "version": held.version}
        missing = set(blocks)
        answers = []
        routes = self._routes(held, missing)
        while missing:
            wanted, patience_s = next(routes)
            requests = {
                worker: Blob({**header, "blocks": part}, held.state.select(request, part) if request else ())
                for worker, part in wanted.items()
            }
            for answer in self._ask(requests, patience_s):
                if answer.header["blocks"]:
                    missing.difference_update(answer.header["blocks"])
                    answers.append(answer)
        return answers

    def _routes(self, held: HeldBlocks, missing: set[int]) -> Iterator[tuple[Mapping[WorkerId, list[int]], float]]:
        """Yield an endless series of attempts to read the blocks of weights in `missing`.

        An attempt is a pair: a map from workers to the blocks to ask them for, and a timeout in seconds. After each
        attempt, the caller must remove the blocks that it has received from `missing`.
        """
        began = time.monotonic()
        yield self._preferred(held, missing), PATIENCE_S
        for attempt in itertools.count():
            growth = 2 ** min(attempt, MOST_DOUBLINGS)
            presumed = {worker for block in missing for worker in self.holders_of(held, block)}
            shunned = self._shunned()
            members = self._links.members
            for worker in sorted(members, key=lambda w: (w in shunned, w not in presumed, not is_server(w))):
                yield {worker: sorted(missing)}, PATIENCE_S * growth
            self._check_hope(held, attempt, time.monotonic() - began)
            self.bridge.tell(activity=WAITING, in_trial=True)  # so that the leader does not take this worker for hung
            time.sleep(RETRY_S * growth)

    def _preferred(self, held: HeldBlocks, blocks: Collection[int]) -> dict[WorkerId, list[int]]:
        """Choose which worker to ask first for each block of weights, and return the blocks grouped by worker.

        This worker chooses itself for the blocks that it holds. A block that no reachable worker holds is left out.
        """
        own_blocks = held.blocks
        reachable = self._links.members.keys() - self._shunned()
        wanted: dict[WorkerId, list[int]] = {}
        for block in blocks:
            if block in own_blocks:
                wanted.setdefault(self.me, []).append(block)
            elif holders := [worker for worker in self.holders_of(held, block) if worker in reachable]:
                wanted.setdefault(holders[hash((block, self._offset)) % len(holders)], []).append(block)
        return wanted

    def _ask(self, requests: dict[WorkerId, Blob], patience_s: float) -> Iterator[Blob]:
        if self.me in requests:
            yield self.server.answer(requests.pop(self.me))
        for worker, answer in self._links.ask(requests, patience_s).items():
            if isinstance(answer, Blob):
                yield answer
                continue
            level = logging.WARNING if isinstance(answer, TimeoutError) else logging.INFO
            logger.log(level, "event=holder-unanswered holder=%s cause=%r", worker, answer)
            self._shunned_until[worker] = time.monotonic() + SHUNNED_S

    def _shunned(self) -> set[WorkerId]:
        now = time.monotonic()
        return {worker for worker, until in self._shunned_until.copy().items() if until > now}

    def _check_hope(self, held: HeldBlocks, attempt: int, waited_s: float) -> None:
        """Raise an error if this worker should stop retrying to read blocks of weights from other workers.

        During training, a member retries without limit, because a view change will end its wait. A joiner cannot count
        on that, so it gets VersionGone after a few attempts. After training the view no longer changes, so a worker
        then gets Unreachable after a timeout.
        """
        with self.bridge as stepper:
            offered = stepper.view.offered
            # A leaving worker that is taken back has missed steps, as a joiner has.
            is_joiner = stepper.plan is None or (offered is not None and self.me in offered[0].lagging)
            has_ended = stepper.ended
        if is_joiner and attempt >= JOINER_ATTEMPTS:
            raise VersionGone(f"the members no longer have version {held.version} of {held.name}")
        if has_ended and self.bridge.unexcused_s(waited_s) > ABSENCE_S:
            raise Unreachable(
                f"all holders of a block of {held.name} have gone after the end of training: run the job again with "
                "--resume, which runs the rest of the script from the final checkpoint"
            )
