"""The .gitignore rules that apply to a folder, evaluated as git does (gitignore(5)) but without running it."""

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pathspec import GitIgnoreSpec

GITIGNORE = ".gitignore"
# A pathspec pattern that matches a folder also matches all its contents, so `!*/` would include every file. This
# character, which no name contains, is appended to patterns and paths, so that a pattern must match the entry itself.
END = "\0"


@dataclass(frozen=True, slots=True)
class IgnoreRules:
    """The patterns of several ignore files, each with the folder to which they are relative. Later ones win."""

    specs: tuple[tuple[Path, GitIgnoreSpec, GitIgnoreSpec], ...] = ()  # the folder, and patterns for files and folders

    @classmethod
    def above(cls, folder: Path) -> "IgnoreRules":
        """Return the rules that the enclosing repository has for `folder`, without the folder's own ignore file.

        There are none if the repository ignores the whole folder, which is then not a part of it. Raises OSError.
        """
        root = next((path for path in (folder, *folder.parents) if (path / ".git").exists()), None)
        if root is None:
            return cls()
        rules, here = cls()._with(root, root / ".git" / "info" / "exclude"), root
        for name in folder.relative_to(root).parts:
            rules, here = rules.within(here), here / name
            if rules.ignores(here, is_folder=True):
                return cls()
        return rules

    def within(self, folder: Path) -> "IgnoreRules":
        """Return these rules together with those of the ignore file in `folder`. Raises OSError."""
        return self._with(folder, folder / GITIGNORE)

    def ignores(self, path: Path, *, is_folder: bool) -> bool:
        """Return whether `path` is ignored, given that none of its parent folders is."""
        for base, for_files, for_folders in reversed(self.specs):
            spec = for_folders if is_folder else for_files
            verdict = spec.check_file(path.relative_to(base).as_posix() + END).include
            if verdict is not None:
                return verdict
        return False

    def _with(self, base: Path, file: Path) -> "IgnoreRules":
        if not file.is_file():
            return self
        text = file.read_text(encoding="utf-8-sig", errors="surrogateescape")
        lines = [re.sub(r"(?<!\\) +$", "", line) for line in text.splitlines()]
        for_files = _compile(line for line in lines if not line.endswith("/"))
        return IgnoreRules((*self.specs, (base, for_files, _compile(line.removesuffix("/") for line in lines))))


def _compile(lines: Iterable[str]) -> GitIgnoreSpec:
    patterns: list[Any] = []
    for line in lines:
        with suppress(ValueError):  # git skips an invalid pattern, too
            patterns += GitIgnoreSpec.from_lines([line + "/*" * line.endswith("/**") + END]).patterns
    return GitIgnoreSpec(patterns)
