"""The manual's install commands, typed in a new environment outside the checkout, followed by the README's job.

Commands and script come from the pages' text. The repository is a copy of the work tree, without `.venv`, so the builds
see nothing of orch that their own requirements do not name.
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import urllib.request
from pathlib import Path

import pytest

from orch_core import __version__
from orch_testing.live import LiveJob, plain_weights

TREE = Path(__file__).parents[2]
PROJECTS = [TREE / "pyproject.toml", *TREE.glob("plugins/*/pyproject.toml")]
INSTALLATION = "docs/reference/installation.md"
GIT = "git -c user.name=test -c user.email=test@localhost -c commit.gpgsign=false -c gc.auto=0"
#: The README's script trains long enough for a person to kill a worker. Here it is short, and waits at a gate instead.
EDITS = {
    "import torch\n": "import torch\nfrom orch_testing.gate import Gate\n",
    "run.epochs(12)": "run.epochs(6)",
    "60_000": "3750",
    "optimizer.step()\n": "optimizer.step()\n        Gate.from_environment(steps=150).wait(run.step)\n",
}

pytestmark = [pytest.mark.live, pytest.mark.timeout(1800), pytest.mark.proves("installation")]


class Environment:
    """A new virtual environment, and a shell in which it is activated."""

    def __init__(self, folder, repository):
        self.folder, self._repository = folder, repository
        subprocess.run([sys.executable, "-m", "venv", folder], check=True)
        [self._site] = folder.glob("lib/*/site-packages")
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "MAKE", "ARGS"))}
        path = [entry for entry in os.get_exec_path() if not Path(entry).is_relative_to(sys.prefix)]
        self.env = kept | {"PATH": os.pathsep.join([f"{folder}/bin", *path]), "XDG_CACHE_HOME": f"{folder}/cache"}
        self.env["PIP_COMPILE"] = "0"  # Python compiles the little that it imports

    def reuse_third_party_packages(self, build_tools):
        """Add the packages of the development environment, except for orch's, pip and anything that extends paths.

        The isolated builds take their tools from the folder `build_tools`, because each would search the index anew.
        """
        self.env |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(build_tools)}
        self.env["PIP_NO_WARN_CONFLICTS"] = "0"  # means off; each build would parse all requirements of those packages
        reused = self.folder / "reused"
        reused.mkdir()
        for entry in Path(sysconfig.get_path("purelib")).iterdir():
            if not entry.name.startswith(("orch", "_editable", "pip")) and entry.suffix != ".pth":
                (reused / entry.name).symlink_to(entry)
        (self._site / "reused.pth").write_text(f"{reused}\n")
        assert self.orch_distributions() == {}
        assert self.type("python -I -c 'import importlib.util as u; print(u.find_spec(\"orch_core\"))'") == "None\n"

    def type(self, line, cwd=None):
        line = line.replace("git+URL", f"git+file://localhost{self._repository}")
        done = subprocess.run(line, shell=True, cwd=cwd or self.folder, env=self.env, capture_output=True, text=True)
        assert done.returncode == 0, f"{line}\n{done.stdout[-3000:]}{done.stderr[-6000:]}"
        return done.stdout

    def packages(self):
        return {row["name"]: row["version"] for row in json.loads(self.type("pip list --format json"))}

    def orch_distributions(self):
        return {name: version for name, version in self.packages().items() if name.startswith("orch")}

    def orch_versions(self):
        return {version.removesuffix("+local") for version in self.orch_distributions().values()}


@pytest.fixture(scope="module")
def build_tools(tmp_path_factory):
    """Provide a folder with the wheels of what the builds require."""
    folder, pins = tmp_path_factory.mktemp("build-tools"), TREE / "constraints.txt"
    needed = subprocess.check_output([sys.executable, ".ci/requirements.py", "--to-build", *PROJECTS], cwd=TREE)
    download = [sys.executable, "-m", "pip", "download", "--quiet", f"--constraint={pins}", f"--dest={folder}"]
    subprocess.run([*download, "pip", "setuptools", "build", *needed.splitlines()], check=True)
    return folder


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    """Provide the digest of the weights that the README's script has under plain Python."""
    return plain_weights(write_script(tmp_path_factory.mktemp("plain")), shards=3)


@pytest.fixture
def repository(tmp_path):
    folder = tmp_path / "orch"
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=TREE, text=True).split("\0"):
        if (TREE / name).is_file():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(TREE / name, folder / name)
    subprocess.run(f"git init -q && git add -A && {GIT} commit -qm test", shell=True, cwd=folder, check=True)
    return folder


def command(page, beginning):
    """Return the page's first command that begins with these words."""
    return re.search(rf"^\$ ({re.escape(beginning)}.*)", (TREE / page).read_text(), re.MULTILINE)[1]


def write_script(folder):
    """Write the README's script with `EDITS` into a folder, and return its path."""
    source = re.search(r"```python\n(# train.py\n.*?)```", (TREE / "README.md").read_text(), re.DOTALL)[1]
    for old, new in EDITS.items():
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    (script := folder / "train.py").write_text(source)
    return script


def train_as_the_readme_says(environment, folder, weights, *, is_disturbed=True):
    """Run the README's job, load the dashboard, and compare the weights with plain Python's.

    A disturbed job loses its main worker, and is then scaled down.
    """
    assert environment.orch_versions() == {__version__}
    folder.mkdir()
    script = write_script(folder)
    *words, name = shlex.split(command("README.md", "orch run"), comments=True)
    assert {"--sync=allreduce", "--dashboard"} <= {*words}
    job = LiveJob(folder, script)
    job.env = environment.env | {key: value for key, value in job.env.items() if key.startswith(("ORCH", "OMP"))}
    job.env |= {"GATE": str(folder / "gate"), "PAUSE": "0.2", "CRAWL_AT": "100"}
    added = f"--job={job.name}", f"--summary={job.summary_path}", "--seed=7", "--shards=3", "--dashboard-port=0"
    job.command = [*words, *added, name]
    with job:
        job.wait_step(10)
        if is_disturbed:
            job.wait_out(job.kill_worker("w0.1"))
        link = job.until("the dashboard's address", lambda: re.search(r"dashboard: (http\S+)\n", job.output()))[1]
        job.until("the workers on the dashboard", lambda: "w1.1" in fetch(link.replace("?", "api/v1/job?")))
        if is_disturbed:
            job.wait_settled(3)  # a joiner that loses its source to the scaling is replaced, which is a second recovery
            subprocess.run(["orch", "scale", "1"], env=job.env, check=True)
        (folder / "gate").touch()
        ended = job.finish()
    assert ended.code == 0, ended.output[-3000:]
    assert (ended.summary["lost_steps"], ended.leftovers) == (0, ()), ended.output
    assert len(ended.summary["recoveries"]) == (1 if is_disturbed else 0), ended.output
    assert ended.summary["weights_sha256"] == weights
    assert (folder / "model.pt").is_file()
    with subprocess.Popen(["orch", "dashboard", "--port=0"], env=job.env, stdout=subprocess.PIPE, text=True) as shown:
        try:
            link = shown.stdout.readline().split()[-1]
            browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
            scripts = re.findall(r'<script[^>]* src="([^"]+)"', fetch(link, browser.open))
            assert scripts and all(fetch(f"{link.partition('?')[0]}{source}", browser.open) for source in scripts)
        finally:
            shown.send_signal(signal.SIGINT)
            shown.communicate()


def fetch(url, open_url=urllib.request.urlopen):
    with open_url(url, timeout=120) as answer:
        return answer.read().decode()


def test_the_readmes_install_line_works(repository, build_tools, weights, tmp_path):
    environment = Environment(tmp_path / "venv", repository)
    environment.reuse_third_party_packages(build_tools)
    environment.type(command("README.md", "pip install"))
    shutil.rmtree(repository)
    train_as_the_readme_says(environment, tmp_path / "project", weights)


@pytest.mark.thorough
def test_wheels_built_from_a_fresh_clone_can_be_installed_and_train_the_readmes_example(
    repository, build_tools, weights, tmp_path
):
    environment = Environment(tmp_path / "venv", repository)
    environment.reuse_third_party_packages(build_tools)
    environment.type(command(INSTALLATION, "make wheels"), cwd=repository)
    environment.type(command(INSTALLATION, "pip install dist"), cwd=repository)
    shutil.rmtree(repository)
    train_as_the_readme_says(environment, tmp_path / "project", weights, is_disturbed=False)


@pytest.mark.thorough
def test_the_readmes_install_line_upgrades_an_earlier_release(repository, build_tools, weights, tmp_path):
    environment = Environment(tmp_path / "venv", repository)
    environment.reuse_third_party_packages(build_tools)
    line = command("README.md", "pip install")
    environment.type(line.replace("git+URL", f"git+file://localhost{TREE}@1e3692a1"))
    assert environment.orch_versions() == {"0.1.3"}
    environment.type(line)
    train_as_the_readme_says(environment, tmp_path / "project", weights)

    # In the next upgrade, the installed packages require each other's exact versions.
    for file in (repository / "orch_core/version.py", *repository.glob("plugins/*/pyproject.toml")):
        file.write_text(file.read_text().replace(__version__, "0.1.99"))
    environment.type(f"{GIT} commit -qam next", cwd=repository)
    environment.type(line)
    assert environment.orch_versions() == {"0.1.99"}


@pytest.mark.thorough
def test_the_quick_start_installs_into_an_empty_environment_that_pip_freeze_can_reproduce(
    repository, weights, tmp_path
):
    first, second = (Environment(tmp_path / name, repository) for name in ("first", "second"))
    torch = re.search(r"^torch==.*", (TREE / "constraints.txt").read_text(), re.MULTILINE)[0]
    first.type(f"pip install {torch}")  # the reference weights come from this version
    first.type(command("docs/guide/quick-start.md", "pip install"))
    train_as_the_readme_says(first, tmp_path / "project", weights)
    first.type(command(INSTALLATION, "pip freeze"), cwd=tmp_path)
    second.type(command(INSTALLATION, "pip install --no-cache-dir"), cwd=tmp_path)
    assert second.packages() == first.packages()


@pytest.mark.thorough
@pytest.mark.clock  # each part of the self-test has a time limit
def test_the_commands_of_the_gpu_test_notebook_succeed_with_and_without_a_simulated_device(
    repository, build_tools, tmp_path
):
    environment = Environment(tmp_path / "venv", repository)
    environment.reuse_third_party_packages(build_tools)
    cells = json.loads((TREE / "docs/gpu-test.ipynb").read_text())["cells"]
    *installs, train, show = (line[1:] for cell in cells if cell["cell_type"] == "code" for line in cell["source"])
    for line in installs:
        environment.type(line)
    shutil.rmtree(repository)
    (home := tmp_path / "home").mkdir()
    environment.env = {name: value for name, value in environment.env.items() if not name.startswith(("ORCH", "XDG"))}
    environment.env["HOME"] = str(home)
    print(environment.type(train, cwd=home))
    assert ": 8 passed, 1 measured." in environment.type(show, cwd=home)
    assert os.listdir(home) == ["orch-doctor.md"]

    (home / "with_device.py").write_text("from orch_testing import fake_device\nfake_device.install(noisy=True)\n")
    print(environment.type(f"ACCELERATE_TORCH_DEVICE=fake:0 {train} --import with_device", cwd=home))
    assert "on one fake device: 6 passed, 1 measured, 2 skipped." in environment.type(show, cwd=home)
