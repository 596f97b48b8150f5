"""What is shipped: wheels that work outside this repository, with the same entry points as the editable installs."""

import ast
import json
import os
import re
import subprocess
import sys
import zipfile
from importlib.metadata import distributions
from pathlib import Path

import pytest

from orch_core import __version__

TREE = Path(__file__).parents[2]
DISTS = [TREE, *sorted(path.parent for path in TREE.glob("plugins/*/pyproject.toml"))]

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    folder = tmp_path_factory.mktemp("wheels")
    program = """
import os, sys, hatchling.build
for dist in sys.argv[2:]:
    os.chdir(dist)
    hatchling.build.build_wheel(sys.argv[1])
"""
    run("-c", program, str(folder), *map(str, DISTS), cwd=folder)  # one process, because `build` starts two for each
    return sorted(folder.glob("*.whl"))


@pytest.fixture(scope="module")
def site(wheels: list[Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the wheels in it, as pip installs them."""
    folder = tmp_path_factory.mktemp("site")
    run("-m", "pip", "install", "-q", "--no-index", "--no-deps", "--target", str(folder), *map(str, wheels), cwd=folder)
    return folder


def run(*argv: str, cwd: Path, **env: str) -> str:
    done = subprocess.run(
        [sys.executable, *argv],
        cwd=cwd,
        env=os.environ | env,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def dist_info(wheel: Path, name: str) -> str:
    with zipfile.ZipFile(wheel) as archive:
        return archive.read(f"{wheel.name.removesuffix('-py3-none-any.whl')}.dist-info/{name}").decode()


def test_there_is_one_wheel_per_distribution(wheels: list[Path]) -> None:
    assert len(wheels) == len(DISTS)


def test_wheels_hold_code_types_and_licence_and_nothing_else(wheels: list[Path]) -> None:
    for wheel in wheels:
        names = zipfile.ZipFile(wheel).namelist()
        package = wheel.name.split("-")[0]
        assert {name.split("/")[0].split("-")[0] for name in names} == {package}
        assert f"{package}/__init__.py" in names
        assert f"{package}/py.typed" in names
        assert not [name for name in names if "/tests/" in name or name.endswith(".pyc")]
        assert dist_info(wheel, "licenses/LICENSE") == (TREE / "LICENSE").read_text()
    [core] = [wheel for wheel in wheels if wheel.name.startswith("orch_core")]
    assert not [name for name in zipfile.ZipFile(core).namelist() if "simulator" in name]


def test_no_module_in_a_wheel_imports_an_orch_module_that_no_wheel_contains(wheels: list[Path]) -> None:
    shipped, imported = set(), set()
    for wheel in map(zipfile.ZipFile, wheels):
        for name in wheel.namelist():
            if name.endswith(".py"):
                shipped.add(name.rpartition(".")[0].removesuffix("/__init__").replace("/", "."))
                for node in ast.walk(ast.parse(wheel.read(name))):
                    if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("orch_"):
                        imported |= {node.module}
                        imported |= {f"{node.module}.{a.name}" for a in node.names if node.module == "orch_testing"}
    assert imported - shipped == set()


def test_pip_takes_the_plugins_from_the_same_checkout_when_it_builds_the_core(
    wheels: list[Path], tmp_path: Path
) -> None:
    """For `pip install "orch-core[all] @ git+URL"`. Wheels of `make wheels` must not know this machine's folders."""

    def plugins(metadata: str, extra: str = "all") -> set[str]:
        pattern = rf"(orch-.*?) ?; extra == '{extra}'" if extra else r"(orch-[^;\n]*)$"
        return set(re.findall(f"^Requires-Dist: {pattern}", metadata, re.MULTILINE))

    run("-m", "build", "--wheel", "--no-isolation", "-o", str(tmp_path), str(TREE), cwd=tmp_path, PIP_BUILD_TRACKER="x")
    run("-c", f"import hatch_build; hatch_build.prepare_metadata_for_build_wheel({str(tmp_path)!r})", cwd=TREE)
    [core] = [wheel for wheel in wheels if wheel.name.startswith("orch_core")]
    file = f"{core.name.removesuffix('-py3-none-any.whl')}.dist-info/METADATA"
    plain, installed = (zipfile.ZipFile(wheel).read(file).decode() for wheel in (core, tmp_path / core.name))
    resolved = (tmp_path / file).read_text()
    names = {f"orch-{dist.name.replace('_', '-')}": dist for dist in DISTS[1:]}
    assert plugins(plain) | {one.removesuffix(f"=={__version__}+local") for one in plugins(plain, "")} == set(names)
    assert plugins(resolved) | plugins(resolved, "") == {f"{name} @ {dist.as_uri()}" for name, dist in names.items()}
    needed = ("orch-sync-topk", "orch-sync-allreduce")
    assert plugins(resolved, "topk") == {f"{name} @ {names[name].as_uri()}" for name in needed}
    assert plugins(installed) == plugins(resolved)
    assert plugins(installed, "") == plugins(plain, "")  # pip reads these for each later plugin, when its clone is gone


def test_the_wheels_declare_the_same_entry_points_as_the_editable_installs(site: Path) -> None:
    def entry_points(path: list[str]) -> set[tuple[str, str, str, str]]:
        found = [dist for dist in distributions(path=path) if dist.name.startswith("orch-")]
        return {(dist.name, e.group, e.name, e.value) for dist in found for e in dist.entry_points}

    assert entry_points([str(site)]) == entry_points(sys.path)


def test_wheels_work_outside_the_repository(site: Path, tmp_path: Path) -> None:
    program = "import orch_core, orch_core.cli.main as cli; print(orch_core.__file__); cli.main(['plugins', '--json'])"
    where, _, shown = run("-c", program, cwd=tmp_path, PYTHONPATH=str(site)).partition("\n")
    assert Path(where).is_relative_to(site)
    names = {row["dist"] for row in json.loads(shown)["plugins"]}
    assert names == {f"orch-{dist.name.replace('_', '-')}" for dist in DISTS[1:]} - {"orch-adapters"}  # a library


def test_the_dashboards_wheel_has_all_files_of_its_pages(site: Path) -> None:
    source = TREE / "plugins" / "dashboard_panel"
    files = [path for kind in ("html", "css", "js", "svg", "woff2") for path in source.glob(f"orch_*/**/*.{kind}")]
    assert files
    assert [path for path in files if not (site / path.relative_to(source)).exists()] == []


def test_the_plugins_of_the_wheels_load(site: Path, tmp_path: Path) -> None:
    program = """
import sys
from orch_core import plugins
for found in plugins.installed().available():
    module = plugins.installed().load(found.kind, found.name)
    print(found.name, module.__file__.startswith(sys.argv[1]), "torch" in sys.modules)
"""
    for line in run("-c", program, str(site), cwd=tmp_path, PYTHONPATH=str(site)).splitlines():
        assert line.split()[1:] == ["True", "False"], line


@pytest.mark.parametrize("dist", [".", "plugins/streams", "plugins/sync_topk"])
def test_a_source_distribution_builds_without_the_repository(wheels: list[Path], dist: str, tmp_path: Path) -> None:
    """`build` makes the wheel from the source distribution, which has no ../../orch_core/version.py."""
    run("-m", "build", "--no-isolation", "-o", str(tmp_path), str(TREE / dist), cwd=tmp_path)
    [built] = tmp_path.glob("*.whl")
    file = f"{built.name.removesuffix('-py3-none-any.whl')}.dist-info/METADATA"
    assert zipfile.ZipFile(built).read(file) == zipfile.ZipFile(wheels[0].with_name(built.name)).read(file)
    assert dist_info(built, "licenses/LICENSE") == (TREE / "LICENSE").read_text()


def test_a_release_has_no_local_versions_and_no_relative_links(wheels: list[Path], tmp_path: Path) -> None:
    url = "https://example.org/owner/orch"
    run(str(TREE / ".ci/release.py"), url, "release", cwd=tmp_path)
    assert len([*tmp_path.glob(f"release/*-{__version__}.tar.gz")]) == len(DISTS)
    requirements = re.compile(r"^Requires-Dist: .*", re.MULTILINE)
    for wheel in wheels:
        released = tmp_path / "release" / wheel.name.replace("+local", "")
        metadata = dist_info(released, "METADATA")
        assert dist_info(released, "licenses/LICENSE") == (TREE / "LICENSE").read_text()
        assert requirements.findall(metadata) == requirements.findall(
            dist_info(wheel, "METADATA").replace("+local", "")
        )
        assert f"Project-URL: Source, {url}\n" in metadata
        assert re.findall(r'(?:\]\(|src=")(?!https?://).*', metadata) == []
        for path in re.findall(rf'{url}/(?:blob|raw|tree)/\w+/([^\s)"#]+)', metadata):
            assert (TREE / path).exists()
