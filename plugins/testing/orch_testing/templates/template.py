"""The description of a generated package, and the files that all kinds have in common."""

import json
from collections.abc import Mapping
from dataclasses import dataclass

PYPROJECT = """\
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "orch-{kind}-NAME"
version = "0.1.0"
description = "{description}"
readme = "README.md"
requires-python = ">=3.14"
dependencies = {dependencies}

[project.entry-points."orch.{kind}"]
NAME = "orch_{kind}_NAME.plugin"

[tool.hatch.build.targets.wheel]
packages = ["orch_{kind}_NAME"]
"""


@dataclass(frozen=True, slots=True)
class Template:
    """The package for one kind of plugin. In all texts NAME stands for the plugin's name, and CLASS for its class's."""

    kind: str  # as in the entry point's group
    noun: str  # what the plugin provides, such as "strategy"
    description: str
    readme: str
    modules: Mapping[str, str]  # by file name; the first is the one to edit
    commands: tuple[str, ...]  # to try the installed plugin
    test: str = ""
    dependencies: tuple[str, ...] = ("orch-core>=0.2.0,<0.3",)

    def files(self, name: str, class_name: str) -> dict[str, str]:
        """Return the text of each file of the package, by its path."""
        package = f"orch_{self.kind}_NAME"
        dependencies = json.dumps(self.dependencies)
        files = {
            "pyproject.toml": PYPROJECT.format(kind=self.kind, description=self.description, dependencies=dependencies),
            "README.md": self.readme,
            f"{package}/__init__.py": f'"""The {self.noun} NAME, for orch."""\n',
            f"{package}/py.typed": "",
            **{f"{package}/{module}": text for module, text in self.modules.items()},
            **({"tests/test_NAME.py": self.test} if self.test else {}),
        }
        return {
            path.replace("NAME", name): text.replace("NAME", name).replace("CLASS", class_name)
            for path, text in files.items()
        }
