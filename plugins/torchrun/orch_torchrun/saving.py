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
    """Return whether the script should save a checkpoint now. Call this on every rank, once after each step.

    From the first call on, SIGTERM makes the result true instead of ending the process or running the script's own
    signal handler. See docs/reference/autosave.md.

    Returns:
        True before orch stops or restarts the ranks on purpose, after `orch checkpoint now`, and at regular intervals.
        All ranks get the same result. Outside of `orch torchrun`, the result is always False.

    Example::

        if should_save():
            torch.save(model.state_dict(), f"rank-{rank}.pt")
            saved()
    """
    votes = _votes()
    return votes is not None and votes.vote()


def saved() -> None:
    """Report that this rank has written its part of a checkpoint. Call this on every rank after each save.

    If orch is waiting for the checkpoint in order to stop or restart the ranks, the call does not return. Outside of
    `orch torchrun`, the call does nothing.
    """
    if (votes := _votes()) is not None:
        votes.vote()  # waits for all ranks, and notices an end that was announced during the save
        votes.attempted()
        votes.park_if_asked()


def _votes() -> save_votes.SaveVotes | None:
    votes = save_votes.current
    return votes if votes is not None and votes.has_group else None
