"""The fenced code blocks of README.md and docs/, for the tests that run or check them."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

TREE = Path(__file__).parents[2]
MANUAL = [TREE / "README.md", *sorted(TREE.glob("docs/**/*.md"))]
FENCE = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Block:
    """One fenced code block of a page."""

    page: Path
    language: str
    text: str

    @property
    def commands(self) -> list[str]:
        """The lines after a `$` prompt, or all lines of a shell script. Continued lines are joined."""
        pattern = r"^[^#\n].*" if self.is_shell_script else r"^\$ (.*)"
        return re.findall(pattern, self.text.replace("\\\n", ""), re.MULTILINE)

    @property
    def is_shell_script(self) -> bool:
        return self.language in ("sh", "bash")

    def __str__(self) -> str:
        return f"{self.page.relative_to(TREE)}: {self.text.splitlines()[0][:50]}"


BLOCKS = [
    Block(page, language, textwrap.dedent(text))
    for page in MANUAL
    for _, language, text in FENCE.findall(page.read_text())
]


def example(page: str, words: str) -> str:
    """Return the text of the only block that contains `words` on a page, whose path is relative to docs/."""
    [text] = [block.text for block in BLOCKS if block.page == TREE / "docs" / page and words in block.text]
    return text


def files_shown(page: Path) -> dict[str, str]:
    """Return the contents, by file name, of the page's blocks whose first line is `# NAME`."""
    found = [re.fullmatch(r"# (\S+)\n(.*)", block.text, re.DOTALL) for block in BLOCKS if block.page == page]
    return {match[1]: match[2] for match in found if match}
