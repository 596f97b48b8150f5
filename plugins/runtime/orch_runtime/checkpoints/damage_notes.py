"""The notes in which a reader records that a file of a checkpoint has the wrong size or checksum.

::

    KEY.damaged     the byte range of the file KEY that was found damaged, and the checksum that it should have

A listing shows that a file is missing, but not that it is damaged. Without a note, only the process that has read the
file would know, and the others would choose, keep and recommend a checkpoint that cannot be loaded.

A note is only a hint. :mod:`.known_damage` reads the range again before it relies on one, so a file that has been
repaired counts as intact. If a note cannot be written, the next reader finds the damage by itself.
"""

import json
import logging
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_runtime.protocol.checkpoint.manifest_types import TensorFileRow

SUFFIX = ".damaged"
_FIELDS = ("key", "start", "bytes", "crc32_before", "crc32")

logger = logging.getLogger(__name__)


def report(store: CheckpointStore, section: TensorFileRow) -> MalformedMessage:
    """Note that `section`, a file or a byte range of one, is damaged, and return the error for the caller to raise."""
    key = section["key"]
    note = {name: value for name, value in section.items() if name in _FIELDS}
    try:
        store.put(f"{key}{SUFFIX}", json.dumps(note).encode())
    except Exception as error:  # noqa: BLE001 - a store plugin may raise anything, and the store may be read-only
        logger.info("event=damage-not-noted key=%s why=%r", key, str(error))
    return MalformedMessage(f"{key} is damaged")


def withdraw(store: CheckpointStore, key: str) -> None:
    """Delete the note about the file `key`, which is intact again."""
    with suppress(Exception):  # as in `report`
        store.delete(f"{key}{SUFFIX}")


def noted(keys: Iterable[str]) -> set[str]:
    """Return the keys of the files that have a note in the listing `keys`."""
    return {key.removesuffix(SUFFIX) for key in keys if key.endswith(SUFFIX)}


def read(store: CheckpointStore, key: str) -> TensorFileRow | None:
    """Return the section of the file `key` that was found damaged, or None if there is no readable note."""
    try:
        section = msgspec.json.decode(store.get(f"{key}{SUFFIX}"), type=TensorFileRow)
    except KeyError, msgspec.DecodeError:
        return None
    return section if section["key"] == key else None
