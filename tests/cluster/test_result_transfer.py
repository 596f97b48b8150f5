"""The transfer of results to the submitting host over loopback, and the decisions about the hosts that have them."""

import os
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from orch_checkpoint_local.store import LocalStore
from orch_core.contracts import codec
from orch_core.contracts.errors import Unreachable
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import NEWEST, ClusterSpec, JobFile, JobSpec, JobStatus
from orch_core.contracts.launch import AgentState
from orch_runtime.checkpoints import manifests
from orch_runtime.cluster.output.remote_logs import RemoteLogs
from orch_runtime.cluster.output.status_lines import Holding
from orch_runtime.cluster.results import host_release, intake, script_files, sender
from orch_runtime.cluster.results.receiver import ResultReceiver
from orch_runtime.cluster.results.sender import ResultSender
from orch_runtime.frontend.output.final_state import Role, judge
from orch_runtime.frontend.output.job_outcome import describe_end
from orch_runtime.local.output_record import OutputRecord, Use
from orch_runtime.local.saved_files import SavedFile
from orch_runtime.local.temporary_places import may_vanish
from orch_runtime.protocol.job_summary import summarize
from orch_runtime.rpc.remote_store import Connection, serve
from orch_runtime.rpc.submit_host_store import Delivery, SubmitHostStore
from orch_runtime.worker.checkpoint.other_places import OtherPlaces
from orch_runtime.worker.checkpoint.save_once import FileSaver
from orch_testing.checkpoint import write_empty
from orch_testing.polling import wait_until

STARTED_AT, TOKEN = 1000, "0123456789abcdef" * 2
SPEC = JobSpec(
    JobName("job"),
    checkpoint="checkpoints",
    keep_last=2,
    keep_older=0,
    cluster=ClusterSpec("pods", lasting_folders=("/volume",)),
)


class Lab:
    """A submitting host and the hosts of its job, each with a folder of its own."""

    def __init__(self, root, monkeypatch):
        self.root, self.monkeypatch, self.said = root, monkeypatch, []
        self.job = JobFile(SPEC.name, 0, (), TOKEN, SPEC, STARTED_AT, directory=str(root / "project"))
        self.folder = root / "project" / ".orch" / "job"
        (self.folder / "agents").mkdir(parents=True)
        self.store, self.outputs = (
            LocalStore(self.folder / "checkpoints"),
            RemoteLogs(self.folder / "agents", None, STARTED_AT),
        )
        self.receiver = ResultReceiver(self.job, self.folder, self.said.append)
        self.receiver.listen("127.0.0.1:0", ())

    def host(self, name):
        """Enter a host's directory, and return its checkpoint store and its writer for `run.save`."""
        (folder := self.root / name / ".orch" / f"job@{name}").mkdir(parents=True, exist_ok=True)
        self.monkeypatch.chdir(self.root / name)
        return LocalStore(folder.with_name("job") / "checkpoints"), FileSaver(folder)

    def print(self, name, text):
        with (self.folder / "agents" / f"{name}.out").open("a") as output:
            output.write(f"orch: {text}\n")

    def sender(self, name):
        found = ResultSender(
            self.job, self.root / name / ".orch" / f"job@{name}", name, lambda text: self.print(name, text)
        )
        found.address = self.receiver.address
        return found

    def release(self, agents):
        launcher = SimpleNamespace(agents=agents, collect=lambda: None)
        return host_release.await_hosts(launcher, self.outputs, self.receiver, None, 0.05)

    def summary(self, status=JobStatus.FINISHED, **fields):
        return replace(summarize(SPEC, None, None, status, STARTED_AT, STARTED_AT), steps=60, **fields)


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.setattr(sender, "AGAIN_S", 0.01)
    monkeypatch.setattr(host_release, "POLL_S", 0.01)
    monkeypatch.setattr(host_release, "RESULTS_WAIT_S", 0.05)
    with closing((found := Lab(tmp_path, monkeypatch)).receiver):
        yield found


def test_the_submitting_host_keeps_only_the_newest_of_the_checkpoints_that_other_hosts_send_it(lab):
    for number in range(1, 6):
        write_empty(lab.host(f"h{number}")[0], STARTED_AT, 10 * number)
        lab.sender(f"h{number}").finish()
    assert [manifests.step_of(name) for name in manifests.found(lab.store)] == [40, 50]


def test_a_delivered_result_file_is_not_overwritten_by_an_older_version_that_arrives_later(lab):
    for name, step in (("new", 9), ("old", 3)):
        lab.host(name)[1].save("best.pt", step, step)
        lab.sender(name).finish()
    assert torch.load(lab.root / "project" / "best.pt") == 9


def test_a_delivered_result_backs_up_the_file_it_replaces_only_if_the_user_wrote_or_edited_that_file(lab):
    target = lab.root / "project" / "model.pt"
    for step, text in ((1, "the user's"), (2, None), (3, "edited since")):
        if text:
            target.write_text(text)
        lab.host(f"h{step}")[1].save("model.pt", step, step)
        lab.sender(f"h{step}").finish()
    assert torch.load(target) == 3
    assert [one.read_text() for one in sorted(lab.folder.glob("replaced/*/*"))] == ["the user's", "edited since"]


def test_a_result_file_saved_outside_the_working_directory_is_delivered_into_the_job_folder(lab):
    (source := lab.root / "source").write_text("weights")
    file = SavedFile(str(source), "", (0, 1, 0), 7, source.stat().st_mtime_ns)
    with closing(Connection.dial(lab.receiver.address, TOKEN)) as connection:
        connection.send(codec.encode(Delivery("h", (), (replace(file, path="/on/the/host.pt"),))))
        assert serve(sender._Files([file]), connection) == ""
    assert (lab.folder / "files/on/the/host.pt").read_text() == "weights"


@pytest.mark.parametrize("fault", ["leaves the folder", "has changed"])
def test_an_invalid_result_file_is_rejected_without_changing_the_project_folder(lab, fault):
    (source := lab.root / "source").write_text("longer than offered")
    relative = "../source.pt" if fault == "leaves the folder" else "model.pt"
    file = SavedFile(str(source), relative, (0, 1, 0), 6, source.stat().st_mtime_ns)
    with closing(Connection.dial(lab.receiver.address, TOKEN)) as connection:
        connection.send(codec.encode(Delivery("h", (), (file,))))
        assert serve(sender._Files([file]), connection)
    assert not [*lab.root.glob("**/*.pt")]


def test_a_host_keeps_its_results_and_retries_until_the_submitting_host_is_back(lab):
    lab.host("h")[1].save("model.pt", 1, 1)
    lab.receiver.close()
    (waiting := lab.sender("h")).start(ran_end=True)
    output = lab.folder / "agents" / "h.out"
    wait_until(lambda: output.exists() and "keeps trying" in output.read_text(), "a failed attempt", timeout_s=30)
    undelivered = lab.release(lambda: {"h": AgentState.RUNNING})
    assert undelivered.holders == ["h"]
    assert str(lab.root / "h" / "model.pt") in undelivered.added_to(lab.summary()).failure.message
    lab.receiver.listen(lab.receiver.address, ())
    waiting.finish()
    assert lab.release(dict).added_to(lab.summary()) == lab.summary()
    assert torch.load(lab.root / "project" / "model.pt") == 1


def test_a_host_with_undelivered_results_is_kept_when_the_cluster_scheduler_does_not_answer(lab):
    def fail():
        raise OSError("no answer")

    lab.print("h", Holding(False, ("/orch/checkpoints",)).message())
    lab.outputs.read()
    assert lab.release(fail).holders == ["h"]


def test_a_host_that_keeps_failing_to_deliver_results_does_not_block_the_jobs_end_forever(lab):
    lab.host("h")[1].save("model.pt", 1, 1)
    (target := lab.root / "project" / "model.pt").mkdir()
    (waiting := lab.sender("h")).start()
    wait_until(lambda: any("could not be copied" in line for line in lab.said), "a failed attempt", timeout_s=30)
    assert lab.release(lambda: {"h": AgentState.RUNNING}).holders == ["h"]
    target.rmdir()
    waiting.finish()


@pytest.mark.parametrize(("ran_end", "is_saved_again"), [(True, True), (False, False), (False, True)])
def test_a_file_that_was_lost_with_its_host_fails_the_job_unless_it_was_saved_again(lab, ran_end, is_saved_again):
    lab.print("h", Holding(False, ("/orch/my model.pt",), ("my model.pt",), ran_end).message())
    if is_saved_again:
        lab.host("next")[1].save("my model.pt", 1, 1)
        lab.sender("next").finish()
    summary = lab.release(dict).added_to(lab.summary())
    if is_saved_again and not ran_end:
        assert summary == lab.summary()
    else:
        assert summary.status is JobStatus.FAILED
        assert "my model.pt" in summary.failure.message


def run_script(lab, host, slot="w0", setup=(), training=(), unseen=()):
    """Write files on `host`, given as pairs of name and text, and record them as the worker in `slot` would."""

    def write(files, use):
        for name, text in files:
            (path := Path(name).absolute()).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            if use:
                record.add(str(path), use | (Use.LOG if name.endswith("log") else Use.NONE))

    lab.host(host)
    record = OutputRecord(Path(".orch", f"job@{host}", "outputs").absolute(), slot, STARTED_AT, resumes=False)
    record.add_pause("/", time.time() - 100)
    write(setup, Use.WRITTEN_IN_SETUP)
    for name, _ in setup:
        os.utime(name, (time.time() - 50,) * 2)
    record.add_training()
    write(training, Use.WRITTEN | Use.DIRECT)
    write(unseen, Use.NONE)
    return record


def delivered(lab):
    files = (path for path in (lab.root / "project").rglob("*") if path.is_file() and ".orch" not in path.parts)
    return {str(path.relative_to(lab.root / "project")): path.read_text() for path in files}


def test_the_scripts_own_files_are_delivered_but_no_data_set_or_cache(lab):
    write_empty(lab.host("h")[0], STARTED_AT, 10)
    Path("train.py").write_text("code")
    os.utime("train.py", (1, 1))
    setup = {"config.json": "1", "out/tokenizer/vocabulary": "2", "data/images": "downloaded"}
    unseen = {"model.safetensors": "4", ".cache/kernel": "compiled"}
    run_script(lab, "h", setup=setup.items(), training=[("out/model.pt", "3")], unseen=unseen.items())
    lab.sender("h").finish()
    expected = {"config.json": "1", "out/tokenizer/vocabulary": "2", "out/model.pt": "3", "model.safetensors": "4"}
    assert delivered(lab) == expected


def test_the_setups_downloads_secrets_and_links_stay_on_the_host(lab, monkeypatch):
    monkeypatch.setattr(script_files, "SETUP_BYTES", 10)
    setup = {
        "config": "1",
        ".env": "2",
        "out/.aws/key": "2",
        "images.tar": "3" * 11,
        "data/a": "4",
        "out/a": "5" * 6,
        "out/b": "6" * 6,
    }
    record = run_script(
        lab, "h", setup=setup.items(), training=[("data/a.lock", ""), ("out/model", "7"), (".netrc", "9")]
    )
    os.symlink(".env", "link")
    record.add_pause("/", time.time() + 10)  # a replacement's set-up
    Path("download").write_text("8" * 11)
    os.utime("download", (time.time() + 20,) * 2)
    lab.sender("h").finish()
    assert delivered(lab) == {"config": "1", "data/a.lock": "", "out/model": "7"}


@pytest.mark.parametrize(("use", "is_sent"), [(Use.NONE, False), (Use.CREATED_IN_SETUP, True), (Use.DECLARED, True)])
def test_only_a_folder_that_belongs_to_the_job_is_searched(lab, use, is_sent):
    record = run_script(lab, "h", unseen=[(str(lab.root / "tmp" / "other"), "1")])
    record.add(str(lab.root / "tmp"), Use.FOLDER | use)
    assert [Path(file.path).name for file in lab.sender("h")._files()] == ["other"] * is_sent


def test_an_unrecorded_file_that_keeps_growing_is_named_and_skipped(lab, monkeypatch):
    def get(self, *args, plain=sender._Files.get):
        with open("growing", "a") as file:
            file.write("more")
        return plain(self, *args)

    monkeypatch.setattr(sender._Files, "get", get)
    monkeypatch.setattr(sender, "KEPT_S", 5)
    run_script(lab, "h", training=[("model", "1")], unseen=[("growing", "2")])
    lab.sender("h").finish()
    assert delivered(lab) == {"model": "1"}
    assert "growing, because another program" in (lab.folder / "agents" / "h.out").read_text()


def test_the_report_on_a_hosts_files_looks_at_each_folder_once(lab, monkeypatch):
    asked = []
    monkeypatch.setattr(script_files, "may_vanish", lambda _, path: asked.append(path) or True)
    record = run_script(lab, "h", training=[("a", "1")])
    files = script_files.ScriptFiles(lab.job, Path(".orch/job@h").absolute())
    assert len(files.recorded()) == 1
    Path("b").touch()
    record.add(os.path.abspath("b"), Use.WRITTEN | Use.DIRECT)
    assert (len(files.recorded()), len(asked)) == (2, 1)


@pytest.mark.parametrize(("order", "mark"), [((2, 1), ""), ((1, 2), "\0")], ids=["late", "binary"])
def test_an_earlier_part_of_a_log_that_cannot_be_joined_is_kept_beside_it(lab, order, mark):
    for number in order:
        run_script(lab, f"h{number}", training=[("log", f"{number}{mark}\n")])
        os.utime("log", (number,) * 2)
        lab.sender(f"h{number}").finish()
    assert delivered(lab) == {"log": f"2{mark}\n", "log.earlier-1": f"1{mark}\n"}


def test_rows_that_differ_only_in_their_time_are_joined_once():
    old = b"10:00:00 start\n10:00:01 step 1\n10:00:02 step 2\n"
    new = b"11:00:00 start\n11:00:02 step 2\n11:00:03 step 3\n"
    assert intake._joined(old, new) == b"10:00:00 start\n10:00:01 step 1\n" + new


@pytest.mark.parametrize("slots", [("w0", "w1"), ("w1", "w0")])
def test_the_main_workers_version_of_a_file_wins(lab, slots):
    for slot in slots:
        run_script(lab, slot, slot, training=[("log", f"{slot}\n")])
        lab.sender(slot).finish()
    assert delivered(lab) == {"log": "w0\n"}


@pytest.mark.parametrize("later", ["head\n3\n", "head\n2\n3\n", "head\n1\n2\n3\n"])
def test_a_log_that_two_hosts_have_written_in_turn_has_each_row_once(lab, later):
    for number, text in enumerate(("head\n1\n2\n", later)):
        run_script(lab, f"h{number}", training=[("log", text)])
        os.utime("log", (number + 1,) * 2)
        lab.sender(f"h{number}").finish()
    assert delivered(lab) == {"log": "head\n1\n2\n3\n"}


def test_a_job_fails_if_a_host_vanishes_without_notice_with_the_first_rows_of_a_log(lab, monkeypatch):
    monkeypatch.setattr(sender, "REPORT_S", 0.01)
    run_script(lab, "lost", training=[("log", "1\n")])
    (lost := lab.sender("lost")).watch()
    wait_until((lab.folder / "agents" / "lost.out").exists, "the report", timeout_s=30)
    lost._is_sending.set()
    lost._reporter.join()
    run_script(lab, "next", training=[("log", "2\n")])
    lab.sender("next").finish()
    assert "lost has ended before it had sent log" in lab.release(dict).added_to(lab.summary()).failure.message


@pytest.mark.parametrize(
    ("reported", "status"),
    [("/volume/job/NAME", JobStatus.FINISHED), ("/orch/job/NAME", JobStatus.FAILED), ("", JobStatus.FAILED)],
)
def test_an_undelivered_final_checkpoint_counts_as_saved_only_if_it_is_on_a_persistent_volume(lab, reported, status):
    assert judge(lab.summary(final_checkpoint=reported), lab.job, lab.folder.parent, Role.OWNER).status is status


def test_a_checkpoint_beyond_the_last_step_counts_as_the_final_save_of_a_stopped_but_not_a_finished_job(lab):
    def status(how):
        return judge(lab.summary(how), lab.job, lab.folder.parent, Role.OWNER).status

    write_empty(lab.store, STARTED_AT, 59)
    write_empty(lab.store, STARTED_AT - 1, 60)
    assert (status(JobStatus.STOPPED), status(JobStatus.INTERRUPTED)) == (JobStatus.FAILED, JobStatus.INTERRUPTED)
    write_empty(lab.store, STARTED_AT, 61)
    assert (status(JobStatus.STOPPED), status(JobStatus.FINISHED)) == (JobStatus.STOPPED, JobStatus.FAILED)


@pytest.mark.parametrize(("has_failed", "status"), [(True, JobStatus.FAILED), (False, JobStatus.FINISHED)])
def test_a_host_that_cannot_see_the_checkpoints_assumes_they_were_saved_unless_a_save_reported_failure(
    lab, has_failed, status
):
    assert judge(lab.summary(), lab.job, lab.root, Role.PART, has_failed_to_save=has_failed).status is status


def test_finding_the_newest_checkpoint_needs_the_submitting_host_but_finding_a_named_one_does_not(lab):
    delivered, own = write_empty(lab.store, STARTED_AT, 10), write_empty(store := lab.host("h")[0], STARTED_AT, 20)
    with closing(SubmitHostStore(lab.receiver.address, TOKEN)) as remote:
        places = OtherPlaces(SPEC, Path(os.getcwd(), ".orch"), remote)
        assert manifests.found(places.around(store, NEWEST)) == [delivered, own]
        lab.receiver.close()
        assert manifests.found(places.around(store, delivered)) == [own]
        with pytest.raises(Unreachable, match="orch attach"):
            manifests.found(places.around(store, NEWEST))


def test_the_submitting_host_serves_no_checkpoints_to_a_client_with_a_wrong_token(lab):
    write_empty(lab.store, STARTED_AT, 10)
    with closing(SubmitHostStore(lab.receiver.address, TOKEN[::-1])) as remote, pytest.raises(Unreachable):
        manifests.found(remote)


def test_a_job_end_notification_from_a_remote_host_tells_the_user_to_fetch_the_results_with_orch_attach(lab):
    job = replace(lab.job, again=("agent",))
    assert "run orch attach" in describe_end(lab.root, job, lab.summary()).summary.warnings[0]
    job = replace(job, spec=replace(SPEC, cluster=ClusterSpec("ssh")))
    assert describe_end(lab.root, job, lab.summary()).summary.warnings == ("no checkpoint of step 60 is known",)
    assert describe_end(lab.root, job, lab.summary(final_checkpoint="/job/NAME")).summary.warnings == ()


def test_the_submitting_host_listens_on_a_new_address_when_it_has_lost_its_old_one(lab):
    peers, before = ["127.0.0.1:1"], lab.receiver.address
    lab.receiver.follow_host(peers)
    assert lab.receiver.address == before
    lab.receiver.address = "192.0.2.1:7000"  # reserved for documentation, so it cannot be bound
    lab.receiver.follow_host(peers)
    assert lab.receiver.address.startswith("127.0.0.1:")
    lab.host("h")[1].save("model.pt", 1, 1)
    lab.sender("h").finish()
    assert torch.load(lab.root / "project" / "model.pt") == 1


def test_a_remote_folder_counts_as_persistent_if_it_is_on_a_volume_or_shared_with_the_submitting_host(lab):
    cluster = replace(SPEC.cluster, folder=str(lab.folder), directory=lab.job.directory)
    job = replace(lab.job, spec=replace(SPEC, cluster=cluster))
    paths = Path("/volume/saves"), Path(job.directory, "saves"), Path("/orch/saves")
    (lab.folder / "job.json").write_bytes(codec.encode(replace(job, token="of an earlier job on this host")))
    assert [may_vanish(job, path) for path in paths] == [False, True, True]
    (lab.folder / "job.json").write_bytes(codec.encode(job))
    assert [may_vanish(job, path) for path in paths] == [False, False, True]
    assert not may_vanish(replace(job, spec=replace(SPEC, cluster=ClusterSpec("ssh"))), paths[-1])
