"""The choice of the rotation that CI runs for a commit (see `rotation.py`).

The choice must not depend on the commit's own hash, or a further commit could dodge a failure. So a branch gets the
rotation of its merge base with the main branch. A clone of the main branch itself has no such base, and gets the
rotation of the commit's day.

As a program, this module explains the choice on standard error, and prints pytest's options on standard output.
"""

import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

ROTATIONS = (1, 2, 3, 4, 5, 6)
MAIN_BRANCHES = ("origin/main", "main")
#: Without a merge base, the commits within this time before the newest one count as one change.
RECENT = timedelta(hours=4)


@dataclass(frozen=True, slots=True)
class Choice:
    """The rotation for a commit.

    Attributes:
        rotation: One of `ROTATIONS`.
        reason: What has decided the rotation.
        changed_since: Test files that differ from this commit run in addition. Empty if the history is too short.
    """

    rotation: int
    reason: str
    changed_since: str

    @property
    def options(self) -> str:
        """The options that make pytest run this choice."""
        changed = f" --changed-since={self.changed_since}" if self.changed_since else ""
        return f"--rotation={self.rotation}{changed}"


def choose(root: Path) -> Choice | None:
    """Return the choice for the commit that is checked out at `root`, or None if `root` is not in a clone."""
    head = _git(root, "rev-parse", "HEAD")
    if not head:
        return None
    for branch in MAIN_BRANCHES:
        base = _git(root, "merge-base", "HEAD", branch)
        if base and base != head:
            return Choice(ROTATIONS[int(base, 16) % len(ROTATIONS)], f"the merge base with {branch}", base[:12])
    committed = datetime.fromtimestamp(int(_git(root, "log", "-1", "--format=%ct")), UTC)
    earlier = _git(root, "rev-list", "-1", "--first-parent", f"--before={(committed - RECENT).isoformat()}", "HEAD")
    rotation = ROTATIONS[committed.toordinal() % len(ROTATIONS)]
    return Choice(rotation, f"the commit's day, {committed.date()}", earlier[:12])


def changed_files(root: Path, commit: str) -> set[str]:
    """Return the paths of the files that differ from `commit`, including new ones.

    Raises:
        LookupError: If the clone does not have `commit`.
    """
    if not _git(root, "rev-parse", "--verify", f"{commit}^{{commit}}"):
        raise LookupError(f"this clone has no commit {commit}: fetch it, or leave out --changed-since")
    edited = _git(root, "diff", "--name-only", commit, "--")
    untracked = _git(root, "ls-files", "--others", "--exclude-standard")
    return {*edited.splitlines(), *untracked.splitlines()}


def main() -> None:
    choice = choose(Path.cwd())
    if choice is None:
        print("This folder is not a git clone, so all system tests run.", file=sys.stderr)
        return
    print(f"Rotation {choice.rotation} of {len(ROTATIONS)}, chosen by {choice.reason}.", file=sys.stderr)
    if not choice.changed_since:
        print("The clone's history is too short to find the changed test files.", file=sys.stderr)
    print(f'To repeat it: make test-system ARGS="{choice.options}"', file=sys.stderr)
    print(choice.options)


def _git(root: Path, *words: str) -> str:
    """Return the output of a git command, or "" if the command fails."""
    done = subprocess.run(["git", *words], cwd=root, capture_output=True, text=True, check=False)
    return done.stdout.strip() if done.returncode == 0 else ""


if __name__ == "__main__":
    main()
