"""Tests of reading the variables of running code."""

import sys
import warnings

from orch_runtime.worker.internals import frame_variables

JUMPS = """
key = "global"
copy = {key: 1 for key in "ab"}
skipped = True
seen = read()
"""


def test_a_modules_variables_are_found_after_a_jump_past_its_comprehensions():
    def trace(frame, event, _):
        if frame.f_code.co_filename == "jumps" and event == "line" and frame.f_lineno == 4:
            with warnings.catch_warnings(action="ignore"):
                frame.f_lineno = 5
        return trace

    module = {"read": lambda: frame_variables.variables(sys._getframe(1))}
    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        exec(compile(JUMPS, "jumps", "exec"), module)
    finally:
        sys.settrace(earlier)
    assert "skipped" not in module
    assert (module["seen"]["key"], module["seen"]["copy"]) == ("global", {"a": 1, "b": 1})
