"""The terminal client that shows a running job, and can exit without stopping it.

`orch run --on`, `orch run --detach` and `orch attach` use this client.

Progress and events come from the leader. The workers' output, the agent's messages and the summary come from the job's
folder, where the agent of this host writes them.
"""

import asyncio
import contextlib
import os
import signal
import time
from pathlib import Path
from types import FrameType

import click

from orch_core.contracts import codec
from orch_core.contracts.errors import OrchError
from orch_core.contracts.job import JobFile
from orch_core.contracts.summary import Summary
from orch_runtime.agent import folder
from orch_runtime.agent.folder_upkeep import DASHBOARD
from orch_runtime.agent.report.display_interface import JobSnapshot
from orch_runtime.agent.report.reporter import Reporter
from orch_runtime.cluster import launcher_factory
from orch_runtime.cluster.submit_host_state import MESSAGES
from orch_runtime.frontend.agent_runner import closing_text
from orch_runtime.frontend.output import job_outcome, resume_command
from orch_runtime.frontend.output.display import Display
from orch_runtime.frontend.output.log_tail import LogTail, worker_logs
from orch_runtime.local import user_signals
from orch_runtime.local.malloc_arenas import use_one_arena
from orch_runtime.protocol.job_summary import exit_code

LOOK_S = 0.1

# The pause after reading the logs, whose number grows with each failure.
IDLE_RATIO = 20
LONGEST_PAUSE_S = 2.0

SPREAD_S = 10.0  # `--detach` waits this long for new coordinators to get their votes
FAILED = 1
HUNG_UP = 129
INTERRUPTED = 130


def attach(path: Path, *, owns: bool, detaches: bool = False, is_new: bool = False) -> int:
    """Show the job in the folder `path` until it ends or this client detaches, and return the exit code.

    Args:
        path: The folder of an agent that is running.
        owns: Whether Ctrl-C and SIGTERM end the job. If false, they end only this client, as SIGHUP always does.
            SIGTERM never ends the job when a scheduler sends it in order to restart this command on another host,
            as Kubernetes does when it evicts a pod.
        detaches: Whether to return as soon as training has begun.
        is_new: Whether the job has just been submitted, so that nothing about it has been shown yet.
    """
    use_one_arena()
    return _Client(path, folder.read_description(path), owns=owns, is_new=is_new).run(detaches=detaches)


class _Client:
    def __init__(self, path: Path, job: JobFile, *, owns: bool, is_new: bool) -> None:
        self._path = path
        self._job = job
        self._owns = owns
        self._is_new = is_new
        self._display = Display(path, since=0.0 if is_new else time.time())
        self._logs = LogTail(self._display.output)
        self._messages = LogTail(self._announce)
        self._is_child = _is_child(job.agent_pid)
        self._detached: int | None = None  # the exit code
        self._is_stopping = self._is_moving = False

    def run(self, *, detaches: bool) -> int:
        job = self._job
        display = self._display
        numbers = [signal.SIGINT, signal.SIGTERM]
        numbers += [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]  # nohup ignores it
        for number in numbers:
            signal.signal(number, self._on_signal)
        for number in user_signals.NUMBERS:
            signal.signal(number, self._pass_on)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (*numbers, signal.SIGHUP))
        display.start()
        text = ""
        try:
            self._introduce()
            asyncio.run(self._watch(detaches=detaches))
            self._read()
            if self._detached is not None:
                stays = f"job {job.job} continues in the background"
                display.announce(f"{stays}; see it with: orch attach --job {job.job}, end it with: orch stop")
                return self._detached
            text, code = self._ending()
            return code
        finally:
            display.close(text)

    def _introduce(self) -> None:
        job = self._job
        workers = f"{job.spec.workers} worker{'' if job.spec.workers == 1 else 's'}"
        workers += f" of {job.spec.procs_per_worker} processes" if job.spec.procs_per_worker > 1 else ""
        self._display.announce(
            f"job {job.job}: {job.spec.script}, {workers} on {job.spec.cluster or 'this host'}, folder {self._path}"
        )
        if not self._owns:
            self._display.announce("Ctrl-C detaches; orch stop ends the job")
        if not self._is_new:
            self._logs.skip(worker_logs(self._path))
        if not self._is_child:
            earlier: list[str] = []
            LogTail(lambda _, text: earlier.extend(text.splitlines())).read(self._message_files())
            self._messages.skip(self._message_files())
            self._announce("", "\n".join(line for line in earlier if line.startswith(DASHBOARD)))

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        if number == signal.SIGHUP or not self._owns:
            self._detached = HUNG_UP if number == signal.SIGHUP else INTERRUPTED
        elif folder.is_held_here(self._path):
            is_moving = number == signal.SIGTERM and not self._is_stopping and self._is_replaced()
            self._is_stopping = not is_moving
            self._is_moving = is_moving
            with contextlib.suppress(ProcessLookupError):  # on SIGTERM the agent hands its duties over, and exits
                os.kill(self._job.agent_pid, signal.SIGTERM if is_moving else signal.SIGINT)

    def _pass_on(self, number: int, _: FrameType | None) -> None:
        if self._owns and folder.is_held_here(self._path):
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._job.agent_pid, number)

    def _is_replaced(self) -> bool:
        """Ask the cluster's scheduler whether it is replacing this `orch run` process with one on another host.

        Kubernetes does that after evicting a pod, for example. Return False if the scheduler cannot be asked.
        """
        if not self._job.on:
            return False
        try:
            launcher = launcher_factory.of_job(self._path, self._job, launcher_factory.inherited_variables())
            try:
                return launcher.is_submitter_replaced()
            finally:
                launcher.detach()
        except Exception:  # noqa: BLE001 - plugin code must not keep SIGTERM from saving and ending the job
            return False

    async def _watch(self, *, detaches: bool) -> None:
        from orch_runtime.agent.leader_connection import LeaderConnection
        from orch_runtime.rpc.leader_stream import LeaderStream

        job = self._job
        leader = LeaderConnection(Reporter(), {replica.address: replica.id for replica in job.coordinators}, None)
        async with LeaderStream(self._addresses(), job.token, "client", job.tls_token, self._addresses) as leader.line:
            listener = asyncio.create_task(leader.listen(lambda *_: None), name="listen-to-leader")
            read_at = 0.0
            while self._detached is None and folder.is_living(self._path):
                if (began := time.monotonic()) >= read_at:
                    self._read()
                    read_at = began + min(IDLE_RATIO * (time.monotonic() - began), LONGEST_PAUSE_S)
                state = leader.cluster_state
                known = state, leader.progress, leader.term, leader.leader
                self._display.show(JobSnapshot(job.spec, job.started_at, *known, (), self._is_stopping))
                trains = state is not None and state.first_step_at is not None and not state.is_ending
                if detaches and trains:
                    detaches = False
                    message = await asyncio.to_thread(self._await_coordinators)
                    if not self._is_stopping:
                        self._display.announce(message)
                        self._detached = 0
                await asyncio.sleep(LOOK_S)
            listener.cancel()
            await asyncio.wait([listener])

    def _await_coordinators(self) -> str:
        """Wait for a new job's coordinators, and return a message on whether the job survives the loss of this host.

        The wait ends when the coordinators have become Raft voters, or after `SPREAD_S` seconds.
        """
        from orch_runtime.rpc import client

        if self._job.spec.cluster is None:
            return "training has begun"
        until = time.monotonic() + SPREAD_S
        survives = 0
        while self._job.spec.coordinators_move and time.monotonic() < until:
            with contextlib.suppress(OrchError):
                status = client.inspect(self._addresses(), self._job.token, self._job.tls_token)
                survives = status.get("survives") or 0
                if not status["stale"] and survives >= (len(status["coordinators"]) - 1) // 2:
                    break
            time.sleep(LOOK_S)
        return "training has begun, and " + ("survives the loss of any host" if survives else "still needs this host")

    def _addresses(self) -> list[str]:
        return [replica.address for replica in folder.read_description(self._path).coordinators]

    def _message_files(self) -> list[Path]:
        return [*self._path.glob(MESSAGES)]  # only an agent in the background has one

    def _announce(self, _: str, text: str) -> None:
        for line in text.splitlines():
            self._display.announce(line.removeprefix("orch: "))

    def _read(self) -> None:
        self._messages.read(self._message_files())
        self._logs.read(worker_logs(self._path, news_for=self._logs))

    def _ending(self) -> tuple[str, int]:
        """Return the closing message and the exit code for this command, after the job's local agent has exited."""
        code = os.waitstatus_to_exitcode(os.waitpid(self._job.agent_pid, 0)[1]) if self._is_child else -1
        if job_outcome.read_summary(self._path) is not None:
            return ending(self._path, self._display.width)
        if code > 0 and code != INTERRUPTED:
            return "", code  # its last message says why
        if self._job.spec.cluster is None:
            text = "".join(f"orch: {line}\n" for line in job_outcome.describe(self._path))
            return resume_command.dashboard_line(self._path) + text, max(code, FAILED)
        name = self._job.job
        if self._is_moving:
            return f"orch: this command is being restarted on another host, and job {name} continues\n", FAILED
        return f"orch: the agent of this host has exited, but the job may continue: orch attach --job {name}\n", FAILED


def ending(path: Path, width: int) -> tuple[str, int]:
    """Return the text that describes the ended job in the folder `path`, and the exit code of `orch run` for it."""
    summary = codec.from_json(Summary, job_outcome.read_summary(path))
    return closing_text(path, summary, width, is_submitted=True), exit_code(summary.status, summary.failure)


def show_ended(path: Path) -> int:
    """Print the summary of a job that has ended, and return its exit code."""
    text, code = ending(path, Display(path).width)
    click.echo(text, err=True, nl=False)
    return code


def _is_child(pid: int) -> bool:
    try:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True
