"""`orch check` as a user without privileges, in a project folder that belongs to one of the user's further groups.

The folder is a tmpfs, which gets an overlay, or a ramfs, which stands for a cluster's file system and gets none.
"""

import functools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import pytest

USER = 4711
PROJECT_GROUP = 4712
COLLEAGUE = 4713
FILE_SYSTEMS = ["tmpfs", "ramfs"]
CHANGED = 99  # the exit code of ON_OWN_MOUNT if the project's files have changed

#: Copies the folder `template` to a new file system, runs a command there, and compares the two.
ON_OWN_MOUNT = f"""
mount -t "$0" none shared && cp -a template/. shared && cd shared/project || exit
"$@"
code=$?
diff -r --no-dereference ../../template .. >&2 || exit {CHANGED}
exit $code
"""
TRAINING = """
import torch
import orch_core as orch

run = orch.init()
data = torch.randn(48, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
for epoch in run.epochs(2):
    for x in run.loader(data, batch_size=8):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    run.save("runs/large.pt", model.state_dict())
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cold,
    pytest.mark.timeout(600),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="needs root and setpriv"),
]


@functools.cache
def as_user():
    """Return the user's id, and the command that runs a program as this user.

    If only root can read this installation, the user is root without the capabilities that set it apart.
    """
    ordinary = ["setpriv", f"--reuid={USER}", f"--regid={USER}", f"--groups={PROJECT_GROUP}"]
    # setpriv itself still has root's capabilities when it starts a program, so `env` starts the interpreter.
    probe = [*ordinary, "env", sys.executable, "-P", "-c", "import orch_check"]
    if subprocess.run(probe, capture_output=True).returncode:
        user, command = 0, ["setpriv", f"--groups={PROJECT_GROUP}", "--bounding-set=-all,+setfcap"]
    else:
        user, command = USER, ordinary
    if subprocess.run([*command, "unshare", "--map-current-user", "--mount", "true"], capture_output=True).returncode:
        pytest.skip("this system allows no user namespaces")
    return user, command


@pytest.fixture
def top():
    """Return a folder that every user can enter, unlike `tmp_path`, with the template of the group's file system."""
    with tempfile.TemporaryDirectory() as name:
        top = Path(name).resolve()
        top.chmod(0o755)
        for folder in ("shared", "home", "template/project/runs/old", "template/results", "template/elsewhere"):
            (top / folder).mkdir(parents=True)
        os.chown(top / "home", as_user()[0], -1)
        project = top / "template/project"
        (project / "runs/log.txt").write_text("old\n")
        (project / "runs/old/notes.txt").write_text("precious")
        (project / "runs/large.pt").write_bytes(b"x" * (2 << 20))
        for path in (top / "template", *(top / "template").rglob("*")):
            os.chown(path, COLLEAGUE, PROJECT_GROUP)
            path.chmod(0o2775 if path.is_dir() else 0o664)
        (project / "latest").symlink_to("runs/old")
        yield top


def check(top, file_system, source, *args):
    """Check a script as the user, assert that the project is unchanged, and return the report."""
    (top / "template/project/train.py").write_text(textwrap.dedent(source))
    command = [sys.executable, "-P", "-m", "orch_core.cli.main", "check", "--json", "train.py", *args]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("XDG_", "HF_", "TMP"))}
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", ON_OWN_MOUNT, file_system, *as_user()[1], *command],
        cwd=top,
        env=inherited | {"HOME": str(top / "home"), "USER": "someone", "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode != CHANGED, done.stderr
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    assert (report["isolation"], report["exit_code"]) == ("overlay", done.returncode)
    return report


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_a_script_can_change_the_groups_files_and_only_a_known_file_system_gets_an_overlay(top, file_system):
    source = """
        import os, shutil, subprocess, sys
        with open("runs/log.txt", "a") as log:
            log.write("new")
        os.makedirs("runs/old/new/below")
        with open(sys.argv[1] + "/result", "w") as result:
            result.write("new")
        print(*open("runs/log.txt"), open("latest/notes.txt").read(), len(open("runs/large.pt").read()))
        shutil.rmtree("runs")
        subprocess.run(["stat", "--file-system", "--format=%T", ".."])
    """
    output = check(top, file_system, source, "../results")["error"]["output"]
    kind = "overlayfs" if file_system == "tmpfs" else file_system
    assert output.split() == ["old", "new", "precious", "2097152", kind]


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
@pytest.mark.parametrize("path", ["elsewhere/new", "project/runs/large.pt"])
def test_a_write_that_cannot_be_redirected_is_named_and_not_blamed_on_the_script(top, file_system, path):
    error = check(top, file_system, f"open('../{path}', 'a')")["error"]
    assert error["exit_code"] == 2
    assert f"cannot redirect a write to {top}/shared/{path}," in error["message"]


def test_a_refused_save_is_named_although_pytorch_reports_no_path(top):
    error = check(top, "ramfs", "import torch; torch.save({}, 'runs/large.pt')")["error"]
    assert (error["exit_code"], f"{top}/shared/project/runs/large.pt," in error["message"]) == (2, True)


@pytest.mark.live
@pytest.mark.always
@pytest.mark.parametrize("file_system", [pytest.param("tmpfs", marks=pytest.mark.thorough), "ramfs"])
def test_a_sound_script_passes_with_all_stages(top, file_system):
    report = check(top, file_system, TRAINING)
    assert (report["verdict"], report["files"]) == ("passed", ["runs/large.pt"]), json.dumps(report)
    assert {stage["status"] for stage in report["stages"].values()} == {"verified"}
