"""The lines and the ends of statements that a script's thread reports."""

import os
import sys
import threading
import weakref

import pytest
import torch

from orch_adapters.main_worker import line_events
from orch_adapters.main_worker.line_events import LineEvents
from orch_runtime.api.training import named_variables

SOURCE = """\
def helper():
    return 2

def script(between):
    kept = 1
    between()
    if kept:
        kept += helper()
        between()
    kept += 1
    return kept
"""


@pytest.fixture
def watch():
    """Provide a function that starts to report lines of SOURCE, and returns the script and the observer."""
    before, made = sys.gettrace(), []

    def watch(lines, reached, source=SOURCE):
        sys.settrace(None)
        exec(compile(source, "script.py", "exec"), names := {})
        made.append(events := LineEvents({("script.py", line) for line in lines}, [names], reached))
        events.install()
        events.start()
        return names["script"], events

    yield watch
    for events in made:
        events.stop()
    for tool in line_events.SPARE_TOOLS:
        sys.monitoring.free_tool_id(tool)
    sys.settrace(before)


def test_the_tracer_reports_lines_until_stopped_and_leaves_local_variables_intact(watch):
    seen = []
    script, events = watch([2, 7], lambda frame: seen.append((frame.f_lineno, named_variables(frame, ["kept"]))))
    assert script(int) == script(events.stop) == 4
    assert seen == [(7, {"kept": 1}), (2, {})]


def test_an_object_that_the_line_tracer_has_inspected_is_still_freed_when_the_script_deletes_it(watch):
    source = "def script(make):\n made, is_freed = make()\n del made\n return is_freed()"

    def make():
        reference = weakref.ref(made := set())
        return made, lambda: reference() is None

    script, _ = watch([3], lambda frame: named_variables(frame, ["made"]), source)
    assert script(make)


def test_the_line_tracer_is_off_inside_a_torch_modules_forward_and_on_again_afterwards(watch):
    class Evaluated(torch.nn.Module):
        def forward(self):
            seen.append(sys.gettrace())

    seen = []
    script, _ = watch([7, 10], lambda frame: seen.append(frame.f_lineno))
    script(Evaluated())
    assert seen == [None, 7, None, 10]


def test_the_line_tracer_skips_lines_inside_a_watched_statement_and_reports_when_the_statement_ends(watch):
    def reached(frame):
        seen.append(frame.f_lineno)
        if frame.f_lineno == 7:
            events.follow(frame, range(7, 10), lambda: seen.append("done"))

    seen = []
    script, events = watch([2, 7, 10], reached)
    assert script(int) == 4
    assert seen == [7, "done", 10]


def test_the_tracer_does_not_report_a_statement_as_done_if_it_raises(watch):
    seen = []
    script, events = watch([7], lambda frame: events.follow(frame, range(7, 10), lambda: seen.append("done")))
    with pytest.raises(IndexError):
        script([0].pop)
    assert seen == []
    script(int)
    assert seen == ["done"]


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_the_tracer_ignores_other_threads_and_forked_processes(watch):
    seen = []
    script, _ = watch([7], seen.append)
    (thread := threading.Thread(target=script, args=[int])).start()
    thread.join()
    if not (child := os.fork()):
        script(int)
        os._exit(len(seen) + (sys.gettrace() is not None))
    assert (os.waitpid(child, 0)[1], seen) == (0, [])
