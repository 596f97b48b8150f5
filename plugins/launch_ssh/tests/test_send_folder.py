"""A test of `orch run --on ssh:... --send-folder` with hosts that do not share the script's folder."""

import shlex
from pathlib import Path

import pytest

from orch_runtime.local.folder_archive import ARCHIVE
from orch_testing.netns import Hosts, why_not
from ssh_servers import SSHD, start_servers
from tests.support.launched import JOB, ORCH, SCRIPT, Launched, members

pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)"),
]

BEGINNING = "import beside\nconfig = open('config.yaml').read()\n"
END = "open(f'result-{beside.VERSION}-{run.is_main}', 'w').write(config)\n"


@pytest.mark.proves("sent folder")
def test_first_and_later_hosts_run_the_version_with_which_the_job_started(tmp_path: Path) -> None:
    source, project = tmp_path / "source", tmp_path / "project"  # only the submitting command sees source as project
    source.mkdir()
    project.mkdir()
    with Hosts("abcd") as hosts, Launched(hosts["a"], source) as job:
        for name, text in {
            "train.py": BEGINNING + SCRIPT + END,
            "beside.py": "VERSION = 1",
            "config.yaml": "lr",
        }.items():
            (source / name).write_text(text)
        known = start_servers([hosts[name] for name in "bcd"], tmp_path)
        (tmp_path / "hostfile").write_text("".join(f"{hosts[name].address} slots=1\n" for name in "bcd"))
        words = [*ORCH, "run", "--job", JOB, "--on", f"ssh:@{tmp_path / 'hostfile'}"]
        words += [word for name, value in known.items() for word in ("--on-opt", f"{name}={value}")]
        words += ["--workers", "1", "--max-workers", "2", "--spare-hosts", "1", "--send-folder"]
        run = shlex.join([*words, "--detach", "train.py", "100000"])
        output = job.run("unshare", "-m", "sh", "-c", f"mount --bind {source} {project} && cd {project} && exec {run}")
        assert f"sending {project} (3 files)" in output
        (tmp_path / "hostfile").unlink()

        job.wait_for(lambda status: sum(bool(row["pid"]) for row in status["coordinators"]) == 3)
        (source / "beside.py").write_text("VERSION = 2")
        (source / ".orch" / JOB / ARCHIVE).unlink()  # so a later host depends on the other coordinators
        job.orch("scale", "2")
        job.wait_for(lambda _: len([*project.glob(f".orch/{JOB}@*/{ARCHIVE}")]) == 3)
        job.wait_for(lambda status: len(members(status)) == 2)
        job.orch("stop", "--finish")
        job.wait_for(lambda status: status.get("summary"))
    assert {path.name: path.read_text() for path in project.glob(f".orch/{JOB}+*/result-*")} == {
        "result-1-True": "lr",
        "result-1-False": "lr",
    }
