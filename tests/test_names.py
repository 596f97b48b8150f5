"""One name chain per plugin: folder, distribution, package, entry point and flag all say the same.

The store of a URL is found by its scheme. So a package of stores has an entry point for each scheme instead.
A plugin that adds a command is named after the command alone, and the default plugin of a kind after the kind.
"""

import re
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from hatchling.metadata.core import ProjectMetadata
from hatchling.plugin.manager import PluginManager
from packaging.requirements import Requirement

from orch_core import __version__
from orch_core.plugins import FACTORIES

SCHEMES = {
    "checkpoint_obstore": ("s3", "gs", "az"),
    "compare": ("plugins.compare",),
    "demo": ("demo", "doctor.train"),
    "integration_lightning": ("lightning", "pytorch_lightning"),
    "integration_transformers": ("accelerate", "transformers"),
    "launch_kubernetes": ("kubernetes", "k8s"),
}
PARTS = ("adapters", "runtime", "streams", "testing")  # orch-core requires them, and their names have no kind
OTHER_KINDS = {"notify": "observer"}  # a folder without a kind in its name is otherwise a command
PLUGINS = sorted(path.parent for path in (Path(__file__).parents[1] / "plugins").glob("*/pyproject.toml"))


@pytest.fixture(params=PLUGINS, ids=lambda folder: folder.name)
def folder(request: pytest.FixtureRequest) -> Path:
    return Path(request.param)


def test_the_search_for_plugin_folders_finds_the_raft_and_allreduce_plugins() -> None:
    assert {"consensus_raft", "sync_allreduce"} <= {folder.name for folder in PLUGINS}


def test_a_plugins_folder_distribution_package_and_entry_point_have_matching_names(folder: Path) -> None:
    kind, _, name = folder.name.partition("_")
    if not name:
        kind, name = (kind, "default") if kind in FACTORIES else (OTHER_KINDS.get(kind, "command"), folder.name)
    assert kind in FACTORIES
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    assert project["name"] == f"orch-{folder.name.replace('_', '-')}"
    assert (folder / f"orch_{folder.name}" / "__init__.py").is_file()
    if folder.name in PARTS:
        return
    names = SCHEMES.get(folder.name, (name,))
    wrappers = project["entry-points"].pop("orch.wrapper", {})  # these have the names of other projects' commands
    assert {*wrappers.values()} <= {f"orch_{folder.name}.wrappers.plugin"}
    assert project["entry-points"] == {f"orch.{kind}": dict.fromkeys(names, f"orch_{folder.name}.plugin")}


def test_every_plugin_requires_a_core_of_its_own_release_or_a_later_one(folder: Path) -> None:
    """An earlier core may lack a name that the plugin imports, and no test combines the two."""
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    [core] = [r for r in map(Requirement, project["dependencies"]) if r.name == "orch-core"]
    assert core.specifier.contains(__version__)
    assert f">={__version__}" in map(str, core.specifier)
    assert not core.specifier.contains("99")


def test_a_plugin_pins_the_other_orch_plugins_that_it_needs_to_its_own_version(folder: Path) -> None:
    """Only the core's interface is stable. deptry checks that a plugin requires whatever it imports."""
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    for line in chain(project["dependencies"], *project.get("optional-dependencies", {}).values()):
        name = Requirement(line).name
        if name.startswith("orch-") and name != "orch-core":
            suffix = "+local" if name.removeprefix("orch-") in PARTS else ""
            assert line == f"{name}=={__version__}{suffix}"


def test_a_plugin_has_the_version_of_the_core(folder: Path) -> None:
    """pip keeps an installed distribution whose version is the same, which would mix the code of two releases."""
    version = ProjectMetadata(str(folder), PluginManager()).version
    assert version == (f"{__version__}+local" if folder.name in PARTS else __version__)


def test_every_plugin_has_a_readme_tests_and_a_py_typed_marker(folder: Path) -> None:
    assert (folder / "README.md").is_file()
    assert list((folder / "tests").glob("test_*.py")) or folder.name == "runtime"  # whose tests are those here
    assert (folder / f"orch_{folder.name}" / "py.typed").is_file()


def test_the_pip_extra_named_all_installs_every_plugin() -> None:
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    named = {f"orch-{folder.name.replace('_', '-')}" for folder in PLUGINS}
    required = {f"orch-{name}" for name in PARTS}
    assert {f"{name}==0+local" for name in required} <= set(project["dependencies"])
    assert set(project["optional-dependencies"]["all"]) == named - required


def test_the_import_rules_cover_every_plugin() -> None:
    rules = tomllib.loads((Path(__file__).parents[1] / ".ci/import_rules.toml").read_text())["tool"]["importlinter"]
    packages = {f"orch_{folder.name}" for folder in PLUGINS}
    assert packages <= set(rules["root_packages"])
    contracts = {contract["id"]: contract for contract in rules["contracts"]}
    assert packages == set(contracts["core"]["forbidden_modules"])
    assert packages == {*contracts["runtime"]["source_modules"], "orch_runtime"}
    assert packages == {*contracts["libraries"]["source_modules"], *(f"orch_{name}" for name in PARTS)}
    assert packages == set(" | ".join(contracts["strangers"]["layers"]).split(" | "))


def test_the_core_names_packages_split_off_from_it_only_in_the_modules_that_forward_imports() -> None:
    pattern = re.compile(rf"\borch_({'|'.join(folder.name for folder in PLUGINS if folder.name in PARTS)})\b")
    core = Path(__file__).parents[1] / "orch_core"
    naming = {file.relative_to(core).parts[0] for file in core.rglob("*.py") if pattern.search(file.read_text())}
    assert naming == {"forwarding.py", "curves", "host_summary.py", "testing"}
