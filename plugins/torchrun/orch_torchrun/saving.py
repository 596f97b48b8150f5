"""Two calls with which a hand-written loop saves when `orch torchrun` needs it. Elsewhere they do nothing.

::

    if step % 1000 == 0 or should_save():
        save()
        saved()

Both are collectives of the default process group, so every rank must make the same calls.
"""

from orch_torchrun.process import save_votes, sigterm

if save_votes.current is not None:  # at import, because a DataLoader starts before the first call
    sigterm.protect_loaders(save_votes.current.can_save)


def should_save() -> bool:
    """Return whether to save now, which is the same on all ranks. Call it once after each step.

    It is true before a planned end, after `orch checkpoint now`, and at intervals. From the first call on, SIGTERM
    makes it true instead of ending the process or running the script's own handler.
    """
    votes = _votes()
    return votes is not None and votes.vote()


def saved() -> None:
    """Report that this rank's part of a checkpoint is on the disk. Before a planned end, the call does not return."""
    if (votes := _votes()) is not None:
        votes.vote()  # waits for all ranks, and notices an end that was announced during the save
        votes.attempted()
        votes.park_if_asked()


def _votes() -> save_votes.SaveVotes | None:
    votes = save_votes.current
    return votes if votes is not None and votes.has_group else None
