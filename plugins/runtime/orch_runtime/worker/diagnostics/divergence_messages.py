"""Error messages for members whose scripts or states have diverged. The cause is usually in the script."""

from collections.abc import Iterable, Sequence

from torch import Tensor, nn

from orch_core.contracts.cursor import Cursor, ExchangeKind
from orch_core.contracts.errors import OrchError
from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_runtime.dataplane.step.step_results import Decision


class StatesDiffer(OrchError):
    """An error raised when members have different states or data, or are at different points of the script."""


SAME_DATA = "give every host the same files, sort the file list, and seed the split and any generated data"
CAUSES = (
    "the usual causes are a run.evaluate() that only some workers call, such as after `if run.is_main`, and a `break` "
    "or a data set that depends on the process, the time or random numbers; if the workers' data differ, "
    f"{SAME_DATA}"
)
EVALUATES = (
    "all workers share an evaluation, so call run.evaluate() on every one of them, and use run.is_main only for what "
    "comes after it, such as printing"
)
FORWARD_WRITES = (
    "each worker runs the forward pass on other samples, and a server on none, so it must not change weights; change "
    "them after optimizer.step() instead, or keep values that need no gradient in a buffer"
)


def describe_max_norm(name: str, weight: Tensor | None, models: Iterable[nn.Module]) -> str:
    """Return the error message for a changed `weight` if its embedding renormalizes the rows that it reads, or "".

    `name` is the weight's name, and `models` are the script's models.
    """
    for module in (module for model in models for module in model.modules()):
        if (
            isinstance(module, nn.Embedding | nn.EmbeddingBag)
            and module.weight is weight
            and module.max_norm is not None
        ):
            return (
                f"the forward pass changes {name}, because its embedding has max_norm={module.max_norm:g}, and each "
                f"worker would change other rows: leave out max_norm, and after optimizer.step() call "
                f"weight.data.renorm_({module.norm_type:g}, 0, {module.max_norm:g})"
            )
    return ""


def describe_peer_position(me: WorkerId, other: WorkerId, step: GlobalStep, here: Cursor) -> str:
    """Return the error message for when the member `other` is at another point of the script than this worker.

    `here` is this worker's position in its data.
    """
    return f"the scripts of {me} and {other} are at different points in step {step}: {me} is at {here}; {_why(here)}"


def describe_mismatch(results: Decision, workers: Sequence[WorkerId], step: GlobalStep) -> str:
    """Return the error message for members that ended a step at different points of the script.

    `results` has the position that each member has reported, and `workers` lists the members.
    """
    first = results.parts[0]
    other = results.parts[results.strays[0]]
    names = [workers[part.member] if part.member < len(workers) else "a worker" for part in (first, other)]
    return (
        f"the scripts of {names[0]} and {names[1]} are at different points in step {step}: {first.cursor} and "
        f"{other.cursor}; {_why(first.cursor, other.cursor)}"
    )


def _why(*places: Cursor | None) -> str:
    return EVALUATES if any(place is not None and place.kind is ExchangeKind.EVALUATION for place in places) else CAUSES


def data_differ(first: WorkerId, other: WorkerId, field: str, here: Cursor) -> str:
    """Return the error message for two members whose samples differ in `field`, at the position `here`."""
    return (
        f"the workers' data differ: at {here}, {first} and {other} get other values of `{field}` from the same "
        f"positions in the data set, so samples would be repeated or left out: {SAME_DATA}. A data set that changes "
        f"during training must change alike on all workers, between two epochs, and without persistent_workers"
    )


def blocks_differ(
    block: str, groups: Sequence[Sequence[int]], workers: Sequence[WorkerId], step: GlobalStep, since: int
) -> str:
    """Return the error message for holders whose copies of a table's `block` differ at the start of `step`.

    `groups` has the indices of the members that agree with each other. They last all agreed at step `since`.
    """
    holders = " and ".join(", ".join(workers[member] for member in group if member < len(workers)) for group in groups)
    if step == 0:
        return (
            f"the initial rows of {block} differ between {holders}: the table's init function must return the same "
            "rows in every process, so check that all hosts have the same files, and that it uses no rank or clock"
        )
    return (
        f"the copies of {block} on {holders} differ: they drifted apart between step {since} and {step}, although "
        "the rest of the state is equal; check the memory of these hosts, and resume from an earlier checkpoint"
    )


def what_differs(
    results: Decision, entries: Sequence[str], workers: Sequence[WorkerId], step: GlobalStep, since: int
) -> str:
    """Return the error message for members whose training states differ at the start of `step`.

    `since` is the last step at which the states were known to be equal. The members compare lists of checksums, and
    `entries` has a label for each checksum, such as a parameter's name.
    """
    difference = results.difference
    assert difference is not None
    groups = [", ".join(workers[m] for m in group if m < len(workers)) for group in difference.groups]
    known = difference.index is not None and difference.index < len(entries)
    where = f"in {entries[difference.index or 0]}" if known else "in number"
    if known and any(difference.index in part.rewritten for part in results.parts):
        return (
            f"the states of {' and '.join(groups)} differ {where}, which a forward or backward pass has changed in "
            f"step {step}, for example through .data: {FORWARD_WRITES}"
        )
    if step == 0:
        return (
            f"the initial states differ {where}: {' and '.join(groups)} do not match; build the same model on every "
            f"worker, after orch.init(), and do not seed with the rank, a process id, the time or random numbers"
        )
    return (
        f"the states of {' and '.join(groups)} differ {where}: they drifted apart between step {since} and {step}; "
        f"usually the code after the inner loop depends on a local loss, a clock or a counter of its own, instead of "
        f"batch.means, run.step and objects given to run.keep, or on a random generator of its own; or a forward "
        f"pass sometimes changes weights through .data"
    )
