"""The composition of a training script from a skeleton and idioms.

A skeleton is a table of *slots*, which are pieces of code. ``$name`` or ``${name}`` inserts a slot. On a line of its
own it inserts a block with that line's indentation, or nothing if the slot is empty.
"""

import re
import textwrap
import tomllib
from collections.abc import Mapping
from pathlib import Path

from tests.differential.cases import Case

HERE = Path(__file__).parent
SKELETONS = tomllib.loads((HERE / "skeletons.toml").read_text())
SLOT = re.compile(r"\$\{(\w+)\}|\$(\w+)")
COMMAND = ("train.py", "--rate", "0.04")


def project(case: Case) -> dict[str, str]:
    """Return the text of each file that exists before the script of `case` starts."""
    files = {name: text for idiom in case.idioms for name, text in idiom.files.items()}
    files |= {"train.py": compose(case), "probe.py": (HERE / "probe.py").read_text()}
    if case.mutant:
        files["mutants.py"] = (HERE / "mutants.py").read_text()
        files["probe.py"] += f"\nimport mutants\nmutants.apply({case.mutant!r})\n"
    return files


def compose(case: Case) -> str:
    """Return the source of the training script."""
    slots: dict[str, str] = SKELETONS["all"] | SKELETONS[case.kind]
    for idiom in case.idioms:
        slots |= idiom.replace
        for key, code in idiom.add.items():
            slot = key.removeprefix("main_")
            block = code if slot == key else _on_main(code, case.kind, slot, idiom.name)
            slots[slot] = f"{slots[slot].rstrip()}\n{block}" if slot in slots else block
    return _expand("script", slots) + "\n"


def _on_main(code: str, kind: str, slot: str, name: str) -> str:
    """Wrap `code` so that one process runs it, in the way that the framework's or orch's manual prescribes."""
    block = textwrap.indent(code.rstrip(), "    ")
    if slot not in ("step", "epoch"):
        return f"if $is_main:\n{block}"
    return f"def {name}():\n{block}\nrun.once({name})" if kind == "own" else f"if $hook_is_main:\n{block}"


def _expand(name: str, slots: Mapping[str, str]) -> str:
    lines = []
    for line in slots.get(name, "").splitlines():
        code = line.lstrip()
        expanded = SLOT.sub(lambda found: _expand(found[1] or found[2], slots), code)
        if expanded or not code:
            lines.append(textwrap.indent(expanded, line.removesuffix(code)))
    return "\n".join(lines)
