"""A record of which of a script's objects can be pickled and copied, for comparing a job with plain Python."""

import copy
import json
import pickle
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

OF_ORCH = re.compile(rb"(?<![tT])orch_\w+")
FAILS = "fails"


def assert_same_copies(found: Mapping[str, str], plain: Mapping[str, str]) -> None:
    """Check that whatever has worked under plain Python has the same outcome in the job."""
    expected = {name: outcome for name, outcome in plain.items() if not outcome.startswith(FAILS)}
    assert {name: found[name] for name in expected} == expected


def record_copies(objects: Mapping[str, Any]) -> None:
    """Write to ``result.json`` the class of each object's copies, and the names of orch that its pickle needs."""
    outcomes = {}
    for name, value in objects.items():
        outcomes[f"{name} unpickled"] = _attempt(lambda value: _kind(pickle.loads(pickle.dumps(value))), value)
        outcomes[f"{name} copied"] = _attempt(lambda value: _kind(copy.deepcopy(value)), value)
        outcomes[f"{name} needs"] = _attempt(lambda value: str(OF_ORCH.findall(pickle.dumps(value))), value)
    Path("result.json").write_text(json.dumps(outcomes))


def _attempt(act: Callable[[Any], str], value: Any) -> str:
    try:
        return act(value)
    except Exception as error:
        return f"{FAILS} with {error!r}"


def _kind(value: Any) -> str:
    return type(value).__qualname__
