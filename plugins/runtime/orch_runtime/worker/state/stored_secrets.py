"""The replacement of secrets in a serialized training state by references, for storing it, and the reverse.

This happens only when a state is written or read, and concerns only its strings and bytes. So it costs nothing per step
or per tensor. States that workers send to each other keep their secrets.
"""

import base64
import json
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from orch_core.contracts.errors import MalformedMessage
from orch_runtime.dataplane.step.barrier import OUTCOMES
from orch_runtime.local import known_secrets
from orch_runtime.worker.state import carried_values

Rewrite = Callable[[str], str]

GATHERED = "run.gather()"  # the key of the values of ``run.gather`` among the results that a state remembers
_OPENING = "<secret:"
_ESCAPED = "<secret::"  # for a text of the script's own that only looks like a reference
_GATHER_ROUND = re.compile(r"(?P<sender>\S+ [01]) (?P<piece>[A-Za-z0-9+/=]+)")
_CONTAINERS = ("tuple", "set", "frozenset", "deque", "dict", "ordered", "counter")  # as `Packer` names them


def concealing(secrets: known_secrets.Secrets | None = None) -> Rewrite:
    """Return a function that replaces `secrets`, or else all of this process's, in a string by references."""
    secrets = secrets or known_secrets.current()
    return lambda text: secrets.conceal(text.replace(_OPENING, _ESCAPED))


def revealing() -> Rewrite:
    """Return the inverse of :func:`concealing`, which uses the secrets' present values and raises MissingSecret."""
    secrets = known_secrets.current()
    return lambda text: secrets.reveal(text).replace(_ESCAPED, _OPENING) if _OPENING in text else text


def for_file(sent: bytes) -> bytes:
    """Return the encoded values `sent` without secrets, for a file from which another worker reads them."""
    return _in_encoded(sent, concealing(known_secrets.inherited()))


def from_file(stored: bytes) -> bytes:
    """Return the encoded values that :func:`for_file` was given. Raises MissingSecret."""
    return _in_encoded(stored, revealing())


def in_snapshot(header: Mapping[str, Any], rewrite: Rewrite) -> dict[str, Any]:
    """Return a copy of the header of a packed `Snapshot` in which `rewrite` has been applied to the script's values."""
    heads = [
        {**results, GATHERED: _in_gathered(results[GATHERED], rewrite)} if GATHERED in results else results
        for results in header["heads"]
    ]
    if (decision := header["decision"]) is not None:
        # The values of the last step's passes may include its batch, and only a member of that step needs them.
        parts = ({key: value for key, value in part.items() if key != OUTCOMES} for part in decision["parts"])
        decision = {**decision, "parts": [_in_barrier_part(part, rewrite) for part in parts]}
    return {**header, "state": in_state(header["state"], rewrite), "heads": heads, "decision": decision}


def in_state(state: Mapping[str, Any], rewrite: Rewrite) -> dict[str, Any]:
    """Return a copy of a captured state's header in which `rewrite` has been applied to the script's values."""
    rewritten = dict(state)
    if optimizers := state.get("optimizers"):
        rewritten["optimizers"] = [_in_optimizer(optimizer, rewrite) for optimizer in optimizers]
    if others := state.get("others"):
        rewritten["others"] = {name: in_packed(packed, rewrite) for name, packed in others.items()}
    return rewritten


def in_packed(packed: Any, rewrite: Rewrite) -> Any:
    """Return a copy of a result of `Packer.pack` in which `rewrite` has been applied to all strings and bytes."""
    kind = type(packed)
    if kind is str:
        return rewrite(packed)
    if kind in (list, tuple):
        return kind(in_packed(item, rewrite) for item in packed)
    if kind is not dict:
        return packed
    if "bytes" in packed:
        text = rewrite(base64.b64decode(packed["bytes"]).decode(errors="surrogateescape"))
        return {"bytes": base64.b64encode(text.encode(errors="surrogateescape")).decode()}
    if "scalar" in packed:
        dtype, value = packed["scalar"]
        return {"scalar": [dtype, in_packed(value, rewrite)]}
    return {key: in_packed(item, rewrite) if key in _CONTAINERS else item for key, item in packed.items()}


def _in_encoded(sent: bytes, rewrite: Rewrite) -> bytes:
    return carried_values.rewritten(sent, partial(in_packed, rewrite=rewrite))


def _in_gathered(text: str, rewrite: Rewrite) -> str:
    """Apply `rewrite` to the remembered result of ``run.gather``, which has each worker's encoded value in base64."""
    return json.dumps({worker: _in_base64(value, rewrite) for worker, value in json.loads(text).items()})


def _in_barrier_part(part: Mapping[str, Any], rewrite: Rewrite) -> Mapping[str, Any]:
    """Apply `rewrite` to the value that a member has sent, if the last exchange before a state was ``run.gather``.

    Of a long value, that exchange has only a piece. It cannot be searched, and a resume does not need it.
    """
    if not (sent := _GATHER_ROUND.fullmatch(part.get("said", ""))):
        return part
    try:
        value = _in_base64(sent["piece"], rewrite)
    except MalformedMessage, ValueError:
        value = ""
    return {**part, "said": f"{sent['sender']} {value}"}


def _in_base64(text: str, rewrite: Rewrite) -> str:
    return base64.b64encode(_in_encoded(base64.b64decode(text), rewrite)).decode()


def _in_optimizer(optimizer: Mapping[str, Any], rewrite: Rewrite) -> dict[str, Any]:
    """Apply `rewrite` to an optimizer's options and state, but not to the names of its parameters."""
    rewritten = dict(optimizer)
    for key in optimizer.keys() & {"groups", "state"}:
        rewritten[key] = [[names, in_packed(packed, rewrite)] for names, packed in optimizer[key]]
    if "own" in optimizer:
        rewritten["own"] = in_packed(optimizer["own"], rewrite)
    return rewritten
