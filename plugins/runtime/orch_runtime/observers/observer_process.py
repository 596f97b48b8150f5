"""The child process in which an agent runs an observer, a plugin that receives the job's events.

An observer gets a process instead of a thread because it could hold the GIL, crash or call `os._exit`. In a thread,
that would take down the agent and its workers.
"""

import contextlib
import logging
import os
import queue
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import IO

from orch_core.contracts import codec
from orch_core.contracts.observer import JobEnded, JobEvent
from orch_runtime.agent.spawn import exec_wrapper
from orch_runtime.local import known_secrets
from orch_runtime.local.priority import lower_priority, ordinary_policy
from orch_runtime.local.secret_words import SECRET_WORDS
from orch_runtime.observers import main

WAITING_LIMIT = 1000  # events; newer ones are dropped, except the job's end
STARTS_LIMIT = 3
SHOWN_LIMIT = 100  # lines of output; later ones are only in the agent's log
LINE_LIMIT = 16 * 1024  # bytes
PAUSE_S = 0.005  # after each line, so that a flood of output costs the agent little
QUIET_S = 2.0  # the user is told about a longer wait
REAP_S = 0.25
SECRET = re.compile(f"://|{SECRET_WORDS}", re.IGNORECASE)  # in an option's name or value

logger = logging.getLogger(__name__)


class ObserverProcess:
    """The process of one observer plugin, with a thread that sends it events and restarts it. Only `wait` blocks."""

    def __init__(self, start: main.Start, announce: Callable[[str], None]) -> None:
        self._start = start
        self._announce = announce
        self._secrets = [w for key, text in start.options.items() for w in text.split() if SECRET.search(f"{key}={w}")]
        self._waiting: queue.SimpleQueue[JobEvent | None] = queue.SimpleQueue()
        self._process: subprocess.Popen[bytes] | None = None
        self._unsent: list[bytes] = []  # the line that a dead process has not taken
        self._shown = 0
        self._is_ending = self._is_late = self._drops = False
        self._thread = threading.Thread(target=self._run, name=f"observer-{start.name}", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def send(self, event: JobEvent) -> None:
        if self._waiting.qsize() < WAITING_LIMIT or isinstance(event, JobEnded):
            self._waiting.put(event)
        elif not self._drops:
            self._drops = True
            self._report(f"{WAITING_LIMIT} events are waiting, so newer ones are dropped")

    def close(self) -> None:
        """Make the observer's process exit once it has handled the queued events."""
        self._waiting.put(None)

    def wait(self, until: float) -> None:
        """Wait for the process after `close`, and kill it at the monotonic time `until`."""
        self._thread.join(max(0.0, min(QUIET_S, until - time.monotonic())))
        if self._thread.is_alive() and (left_s := until - time.monotonic()) > 1:
            self._report(f"the job has ended, and orch waits up to {left_s:.0f} s for this observer")
        self._thread.join(max(0.0, until - time.monotonic()))
        if self._thread.is_alive():
            self._is_ending = self._is_late = True
            self._report("its time after the job's end is up, so it may have missed the last events")
            self._kill()
            self._thread.join(REAP_S)

    def _run(self) -> None:
        lower_priority()
        for _ in range(STARTS_LIMIT):
            try:
                if (code := self._run_process()) and not self._is_late:
                    self._report(f"its process has exited with code {code}")
            except OSError as error:
                self._report(f"its process cannot be started: {error}")
            if self._is_ending:
                return
        self._report("it gets no more events; the job is not affected")

    def _run_process(self) -> int:
        """Start the observer's process, send it events until it exits, and return its exit code.

        The process is killed if the calling thread ends.
        """
        prepared = map(str, (os.getpid(), ordinary_policy(), max(0, os.getpriority(os.PRIO_PROCESS, 0))))
        wrapper = [sys.executable, "-I", "-S", exec_wrapper.__file__, *prepared]
        process = self._process = subprocess.Popen(
            [*wrapper, sys.executable, "-P", "-u", "-m", main.__name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        reader = threading.Thread(target=self._read, args=[process.stdout], name="observer-output", daemon=True)
        reader.start()
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError), process.stdin as pipe:
            self._feed(pipe)
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        self._kill()  # kills the observer's children; the group's ID is safe to use until the process is reaped
        self._process = None
        code = process.wait()
        reader.join(SHOWN_LIMIT * PAUSE_S + 1)
        return code

    def _feed(self, pipe: IO[bytes]) -> None:
        pipe.write(codec.encode(self._start) + b"\n")
        while True:
            pipe.writelines(self._unsent)
            pipe.flush()
            if (event := self._waiting.get()) is None:
                self._is_ending = True
                return
            self._unsent = [codec.encode(main.Delivery(type(event).__name__, event)) + b"\n"]

    def _kill(self) -> None:
        if (process := self._process) is not None:
            with contextlib.suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)

    def _read(self, output: IO[bytes]) -> None:
        secrets = known_secrets.current()
        with output:
            while line := output.readline(LINE_LIMIT):
                text = secrets.conceal(line.decode(errors="replace").rstrip())
                for secret in sorted(self._secrets, key=len, reverse=True):
                    text = text.replace(secret, "...")
                self._shown += 1
                self._report(text, shows=self._shown <= SHOWN_LIMIT)
                time.sleep(PAUSE_S)

    def _report(self, text: str, *, shows: bool = True) -> None:
        logger.info("event=observer name=%s text=%r", self._start.name, text)
        if shows:
            self._announce(f"observer {self._start.name}: {text}")
