"""Draws one seed's job: its size and times, and which faults happen how often.

With all faults equally likely in every seed only half of the planted bugs are found. In a *swarm* each seed leaves out
most kinds of faults and has more of the others: that finds the rest.
"""

import random
from dataclasses import dataclass, field, fields

from orch_core.contracts.cluster_state import MainDuties
from orch_core.contracts.ids import GlobalStep, SlotId
from orch_runtime.protocol.sharding.member_tree import RADIX
from tests.simulator.course import Course

MOST_WORKERS = 12
POINTS = (
    "ready",
    "status",
    "status sent",
    "hello",
    "hello sent",
    "opened",
    "state received",
    "shards received",
    "installed",
    "fed",
    "state half sent",
    "state sent",
    "pass",
    "contributed",
    "barrier part sent",
    "applied",
    "captured",
    "fed beside",
    "applied beside",
    "checkpoint copied",
    "part written",
    "checkpoint whole",
    "outer body",
    "done",
    "rest",
    "exit",
    "before-commit",
    "committed",
    "before-end-commit",
    "end-committed",
)
FAULTS = (
    "kill",
    "kill at points",
    "freeze",
    "busy",
    "cut",
    "cut one way",
    "cut from leader",
    "reset",
    "flap",
    "kill leader",
    "freeze leader",
    "isolate leader",
    "late reaping",
    "freeze agent",
    "slow network",
    "slow user code",
    "drain",
    "kill all",
    "run.stop",
    "orch stop",
)
# "power cut" and "end all" are drawn where there are checkpoints, "lose the log" where there is one coordinator
# drawn where there is a tree
TREE_POINTS = ("hello", "hello sent", "dialled on demand", "fed", "barrier part sent")
TREE_FAULTS = ("kill", "kill machine", "cut", "cut one way", "cut machine", "freeze", "reset")
RANK_POINTS = ("local rank sent", "local rank complete")  # drawn where workers have several processes
FALLBACK_POINTS = ("out of memory", "fallen back", "state sent", "installed")  # drawn with `--recut-after`
# drawn where there are blocks
BLOCK_POINTS = ("blocks asked", "pushed", "staged", "outer body", "block loaded", "optimizer state received")
ORDERS = ("scale", "orch drain")  # a person's commands, in addition to faults


@dataclass(slots=True)
class Swarm:
    """Times are in seconds, those of a job without faults as means."""

    rng: random.Random
    workers: int = 3
    min_workers: int = 1
    max_workers: int = 0  # 0: as many as `workers`
    shards: int = 4
    steps: int = 5
    coordinators: int = 3
    start_up_s: float = 0.3
    pass_s: float = 0.04
    outer_s: float = 0.02
    rest_s: float = 0.05
    commit_s: float = 0.002
    freeze_s: float = 0.0  # from CloseGroup to GroupClosed, at most
    slow_user: float = 0.0  # share of user code that takes much longer
    stop_at: GlobalStep | None = None
    stop_slot: SlotId | None = None  # the place whose worker calls run.stop() there; None: all do
    stop_outside: bool = False  # in the outer body, and not in a pass
    agents: dict[str, int] = field(default_factory=dict)  # how many workers each offers; none: one fills all places
    faults: dict[str, float] = field(default_factory=dict)  # kind -> per second
    points: dict[str, float] = field(default_factory=dict)  # effect boundary -> probability of a kill there
    kills: int = 0  # at most
    slow: dict[SlotId, float] = field(default_factory=dict)  # how many times longer passes take there
    step_timeout_s: float | None = None
    device_patience_s: float = 600.0
    stateful: bool = True  # the strategy keeps state for each shard
    follow: bool = True  # joining workers follow; otherwise they are admitted without a state
    cuts: bool = False  # scaling cuts batches anew
    feed_s: float = 0.0  # how long it takes to send a follower the results of a step
    results_bytes: int = 0  # their size
    save_every_s: float = 0.0  # between two checkpoints; 0: there are none
    write_s: float = 0.1  # what a part of one takes
    stores: int = 1  # places' workers write to them in turn
    grace_s: float = 9.0  # from SIGTERM to SIGKILL
    evaluate_every: int = 0  # so many steps; 0: never
    owners: int = 0  # members that have the optimizer state of each parameter; 0: all of them
    servers: int = 0  # which own all parameters
    blocks: bool = False  # `owners` and `servers` hold the blocks of a table instead: see `BlockScript`
    reads_outside: bool = True  # the script also reads blocks outside its passes
    block_scale: int = 1  # the placement takes the blocks to be this many times as large
    fits_stand_in: bool = True  # the hosts have the memory for exactly one more holder
    undo_records: int = 100  # how many a holder has room for
    load_s: float = 0.005  # to initialize a block, or to read it from a checkpoint
    ordinary: bool = False  # the script loops over `run.loader`: see `Script._begin_trip`
    hardware: str = ""  # a letter for each place's kind, repeated as often as needed; "": all have the same
    align_every: int = 0  # so many steps, with `--mixed-hardware`; 0: without that option
    radix: int = RADIX  # of the member tree
    round_trip_s: float = 0.0  # that the workers report; messages do not take longer for it
    machines: tuple[int, ...] = (0,)  # of the places, repeated as often as needed
    small_model: bool = False  # its round follows the member tree, and needs no links on demand
    processes: int = 1  # of each worker
    recut_after_s: float | None = None
    out_of_memory: float = 0.0  # the probability in each pass while the job has fewer shards for a missing worker
    memory_slot: SlotId | None = None  # only there; None: anywhere
    memory_step: int = 0  # only from this step on
    max_restarts: int = 1000
    duties: MainDuties = MainDuties.NONE  # with any, the set-up also makes a decision
    main_timeout_s: float = 1800.0
    main_code_every: int = 0  # only the main worker has code after so many steps: see `MainCode`; 0: never
    failing_setups: float = 0.0  # the probability that a worker fails in its set-up while others hold the state
    join_every: int = 1  # the number of steps in an irregular epoch, within which the members cannot pause
    until_s: float = 4.0  # when faults stop

    def time(self, mean: float) -> float:
        value = mean * (0.5 + self.rng.random())
        if self.slow_user and self.rng.random() < self.slow_user:
            value += self.rng.random() * 3.0
        return value

    @property
    def alone_s(self) -> float:
        """What all passes take whoever is the slowest."""
        evaluations = self.steps // self.evaluate_every if self.evaluate_every else 0
        slowest_s = self.shards * self.pass_s * max(self.slow.values(), default=1.0)
        return (self.steps + evaluations) * (self.outer_s + slowest_s)

    def machine_of(self, place: SlotId) -> str:
        """Return the host in a place's address, which shapes the member tree. Faults can still hit each place alone."""
        return f"m{self.machines[int(place[1:]) % len(self.machines)]}"

    def course(self) -> Course:
        return Course(
            self.steps,
            self.shards,
            evaluate_every=self.evaluate_every,
            align_every=self.align_every,
            updates=bool(self.owners),
        )

    def described(self) -> str:
        return ", ".join(f"{f.name}={getattr(self, f.name)}" for f in fields(self) if f.name != "rng")

    def lacks_memory(self, place: SlotId, step: int) -> bool:
        """Return whether a pass over a larger shard runs out of memory."""
        is_there = self.memory_slot in (None, place) and step >= self.memory_step
        return is_there and self.rng.random() < self.out_of_memory

    def stops(self, place: SlotId, step: GlobalStep, *, outside: bool = False) -> bool:
        return step == self.stop_at and self.stop_slot in (None, place) and outside == self.stop_outside


def draw(rng: random.Random, *, recuts: bool = False, duties: bool = False, blocks: bool = False) -> Swarm:
    """Draw one seed's job.

    With `recuts` it always has ``--recut-after``, and with `blocks` a table. For `duties`, see `main_worker`.
    """
    workers = rng.choice((1, 2, 2, 3, 3, 3, 4))
    swarm = Swarm(rng, workers=workers)
    swarm.shards = rng.randint(1, 6)
    swarm.steps = rng.randint(3, 8)
    swarm.coordinators = rng.choice((1, 3, 3, 3))
    swarm.min_workers = rng.choice((1, 1, 1, workers))
    swarm.pass_s = rng.choice((0.005, 0.03, 0.1))
    swarm.outer_s = rng.choice((0.001, 0.02, 0.2))
    swarm.start_up_s = rng.choice((0.05, 0.3, 0.8))
    swarm.rest_s = rng.choice((0.005, 0.1))
    swarm.commit_s = rng.choice((0.001, 0.004, 0.05))
    swarm.freeze_s = rng.choice((0.0, 0.0, 0.02))
    chosen = rng.sample(FAULTS, rng.choice((1, 2, 2, 3, 3, 4, 6)))
    for fault in chosen:
        swarm.faults[fault] = rng.choice((0.3, 1.0, 3.0))
    if "drain" in chosen:
        swarm.min_workers = 1  # otherwise the members that are left would wait for ever, as they should
    swarm.kills = rng.choice((1, 2, 3, 6))
    if "kill at points" in chosen:
        for name in rng.sample(POINTS, rng.choice((1, 1, 2, 4))):
            swarm.points[name] = rng.choice((0.02, 0.1, 0.5))
    if "slow user code" in chosen:
        swarm.slow_user = 0.02
    if "run.stop" in chosen:
        swarm.stop_at = GlobalStep(rng.randrange(swarm.steps))
        swarm.stop_slot = rng.choice((None, SlotId("w0"), SlotId("w1")))
        swarm.stop_outside = rng.random() < 0.5
    swarm.follow = rng.random() < 0.75
    if swarm.follow and rng.random() < 0.5:  # long enough for followers to catch up, and to go on as members
        swarm.steps, swarm.pass_s, swarm.outer_s = rng.randint(10, 40), 0.02, rng.choice((0.001, 0.02, 0.1))
    if swarm.follow and rng.random() < 0.2:  # too slow for some followers, which are dropped
        swarm.feed_s, swarm.results_bytes = rng.choice((0.005, 0.05, 0.3)), 1 << 29
    if rng.random() < 0.3:
        swarm.slow[SlotId(f"w{rng.randrange(workers)}")] = rng.choice((0.3, 3.0, 10.0))
    swarm.until_s = rng.uniform(1.0, 6.0)
    for order in ORDERS:
        if rng.random() < 0.25:
            swarm.faults[order] = rng.choice((0.3, 1.0, 3.0))
            swarm.max_workers, swarm.min_workers = workers + 1, 1
            swarm.cuts = rng.random() < 0.5
    if rng.random() < 0.25:
        swarm.agents = _agents(rng, swarm.max_workers or workers, swarm.min_workers)
    swarm.stateful = rng.random() < 0.6
    if rng.random() < 0.3:
        swarm.save_every_s, swarm.write_s = rng.choice((0.1, 0.5)), rng.choice((0.005, 0.1, 0.6))
        swarm.stores = rng.choice((1, 1, 2))
        swarm.faults["power cut"] = rng.choice((0.3, 1.0))
        swarm.steps = rng.randint(10, 40)
    if rng.random() < 0.06:
        swarm.evaluate_every = rng.choice((1, 2, 5))
    if rng.random() < 0.12:
        swarm.owners = rng.choice((1, 2, 2, 3))
        swarm.servers = 0 if swarm.agents else rng.choice((0, 0, 1, 2))
    if swarm.save_every_s and rng.random() < 0.5:
        swarm.faults["end all"] = rng.choice((0.3, 1.0))
        swarm.grace_s = rng.choice((1.0, 9.0))
    if swarm.coordinators == 1 and rng.random() < 0.4:
        swarm.faults["lose the log"] = rng.choice((0.3, 1.0))
    swarm.ordinary = rng.random() < 0.5
    if (kind := rng.random()) < 0.08:
        _enlarge(swarm, rng.randint(5, MOST_WORKERS))
    if kind < 0.08 or (kind < 0.3 and workers > 2):
        _draw_tree(swarm)
    if not (swarm.stateful or swarm.owners) and rng.random() < 0.3:
        swarm.processes = rng.choice((2, 2, 3))
        if rng.random() < 0.5:
            swarm.points[rng.choice(RANK_POINTS)] = rng.choice((0.02, 0.1))
    if blocks:
        _draw_blocks(swarm)
    elif recuts or rng.random() < 0.05:
        _draw_recuts(swarm)
    if duties:
        _draw_duties(swarm)
    return swarm


def _draw_blocks(swarm: Swarm) -> None:
    """Give the job a table, and add deaths while its blocks are read, updated or moved."""
    rng = swarm.rng
    swarm.blocks = True
    swarm.processes = 1  # tables are refused with more
    swarm.steps = min(swarm.steps, 20)
    swarm.owners = rng.choice((1, 2, 2, 2, 3))
    swarm.servers = 0 if swarm.agents else rng.choice((0, 1, 2, 2, 3))
    if swarm.agents:  # with less room, each start would wait for minutes
        swarm.agents = dict.fromkeys("ab", swarm.max_workers or swarm.workers)
    swarm.reads_outside = rng.random() < 0.6
    swarm.undo_records = rng.choice((1, 100))
    swarm.load_s = rng.choice((0.001, 0.1))
    if rng.random() < 0.5:
        swarm.points[rng.choice(BLOCK_POINTS)] = rng.choice((0.02, 0.1))


def _draw_duties(swarm: Swarm) -> None:
    """Give the main worker duties, and add deaths during and after training, and set-ups that fail."""
    rng = swarm.rng
    swarm.duties = rng.choice((MainDuties.TRAINING, MainDuties.TRAINING, MainDuties.END))
    swarm.failing_setups = rng.choice((0.0, 0.0, 0.5))
    swarm.faults.setdefault("kill", 1.0)
    if rng.random() < 0.4:
        swarm.points["rest"], swarm.kills = 0.5, swarm.kills + 2
        swarm.save_every_s = swarm.save_every_s or 5.0


def _draw_recuts(swarm: Swarm) -> None:
    """Turn ``--recut-after`` on, and make the job one in which workers are missed and passes run out of memory."""
    rng = swarm.rng
    swarm.owners, swarm.servers, swarm.processes = 0, 0, 1  # the option is refused with these
    if swarm.workers < 3 and not swarm.agents:
        _enlarge(swarm, rng.choice((3, 4)))
    swarm.shards, swarm.steps = swarm.workers * rng.choice((1, 1, 2)), rng.randint(15, 40)
    swarm.recut_after_s, swarm.out_of_memory = rng.choice((0.01, 0.1)), rng.choice((0.0, 0.05, 0.3, 1.0))
    swarm.faults.setdefault("kill", 1.0)
    if rng.random() < 0.4:
        swarm.points[rng.choice(FALLBACK_POINTS)] = rng.choice((0.1, 0.5))
        swarm.faults.setdefault("kill at points", 1.0)


def _enlarge(swarm: Swarm, workers: int) -> None:
    """Give a job more workers, and few enough steps to keep it cheap."""
    rng, more = swarm.rng, workers - swarm.workers
    swarm.min_workers = 1 if swarm.min_workers == 1 else workers
    swarm.workers, swarm.max_workers = workers, swarm.max_workers and swarm.max_workers + more
    swarm.shards, swarm.steps = rng.randint(1, workers + 3), min(swarm.steps, 16)
    if swarm.agents:
        swarm.agents = dict.fromkeys("abcd", -(-(workers + 1) // 3))


def _draw_tree(swarm: Swarm) -> None:
    """Shape the member tree, and add faults that hit its relays."""
    rng = swarm.rng
    swarm.radix = rng.choice((2, 3, RADIX)) if swarm.workers > RADIX else 2
    machines = rng.randint(1, min(swarm.workers, 6))
    swarm.machines = tuple(rng.randrange(machines) for _ in range(swarm.workers + 1))
    swarm.small_model = rng.random() < 0.6
    swarm.faults[rng.choice(TREE_FAULTS)] = rng.choice((1.0, 3.0))
    if rng.random() < 0.5:
        swarm.points[rng.choice(TREE_POINTS)] = rng.choice((0.02, 0.1))


def _agents(rng: random.Random, workers: int, least: int) -> dict[str, int]:
    """Several agents, with room for twice as many workers, for just enough, or for one more."""
    twice, one_more = {"a": workers, "b": workers}, dict.fromkeys("abcdefgh"[: workers + 1], 1)
    return rng.choice((twice, dict.fromkeys("abcdefgh"[:least], 1), one_more))
