"""JSON encoding and decoding of orch's dataclasses, for network messages, files and the output of `--json`.

JSON keys are the field names. A missing field without a default, a value of the wrong type or a newer version raises
:class:`MalformedMessage`. Unknown fields are ignored, so that older readers accept newer writers of the same version.
Non-finite numbers become null, so the output is strict JSON.

File names need not be UTF-8, and Python represents such bytes as lone surrogates. msgspec rejects those, so values that
contain any go through :mod:`json`, which escapes them.
"""

import json
import zlib
from typing import Any, Never

import msgspec

from orch_core.contracts.errors import MalformedMessage

MESSAGE_LIMIT = 16 * 1024 * 1024  # bytes; a cluster state is about 10 KB, and 400 KB with 1,024 workers
_COMPRESSED = b"\x78\x01"  # the first bytes of the output of `compress`; JSON never begins with these bytes


def encode(value: Any) -> bytes:
    """Encode dataclasses, mappings, sequences and scalars as compact JSON."""
    try:
        return _ENCODER.encode(value)
    except UnicodeEncodeError:
        plain = json.dumps(msgspec.to_builtins(value, enc_hook=_refuse))
        strict = json.loads(plain, parse_constant=lambda _: None)
        return json.dumps(strict, separators=(",", ":")).encode()


def compress(data: bytes) -> bytes:
    """Compress encoded JSON into a form that :func:`decode` accepts too."""
    return zlib.compress(data, 1)


def decode[V](kind: type[V], data: bytes | str) -> V:
    """Decode JSON into an instance of `kind`. Raises MalformedMessage if the data is invalid or too large."""
    if isinstance(data, bytes) and data.startswith(_COMPRESSED):
        try:
            data = zlib.decompressobj().decompress(data, MESSAGE_LIMIT + 1)
        except zlib.error as error:
            raise _malformed(kind, error) from error
    if len(data) > MESSAGE_LIMIT:
        raise MalformedMessage(f"a {kind.__name__} of {len(data)} bytes is larger than {MESSAGE_LIMIT}")
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        if "surrogate" not in str(error):
            raise _malformed(kind, error) from error
    try:
        raw = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise _malformed(kind, error) from error
    return from_json(kind, raw)


def to_json(value: Any) -> Any:
    """Convert `value` to the plain dicts, lists and scalars that its JSON encoding contains."""
    return json.loads(encode(value))


def from_json[V](kind: type[V], raw: Any) -> V:
    """Build an instance of `kind` from parsed JSON (dicts, lists and scalars). Raises MalformedMessage."""
    try:
        return msgspec.convert(raw, kind)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise _malformed(kind, error) from error


def _refuse(value: Any) -> Never:
    raise TypeError(f"{type(value).__name__} has no JSON form")


_ENCODER = msgspec.json.Encoder(enc_hook=_refuse)


def _malformed(kind: type, error: Exception) -> MalformedMessage:
    """Convert a decoding error to a MalformedMessage that names the field, such as ``JobSpec.args[0]: ...``."""
    what, _, path = str(error).partition(" - at `$")
    where = f"{kind.__name__}{path.rstrip('`')}"
    if where.endswith(".version"):
        return MalformedMessage(f"{where} is one that this program cannot read: install the same orch everywhere")
    return MalformedMessage(f"{where}: {what[:1].lower()}{what[1:]}")
