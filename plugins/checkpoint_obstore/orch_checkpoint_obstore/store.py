"""A checkpoint store in a cloud bucket, built on the obstore library.

Large objects are transferred in parts of CHUNK bytes, PARALLEL at a time, which bounds the memory of a stream and the
duration of a request. Every request has a timeout, however the server behaves. An object has a limited number of parts,
so a very large one is uploaded in larger parts.

When a server has all parts of an object, it assembles them. That may take minutes, during which some servers send
nothing. So an upload gets a much longer timeout once all data is handed over.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import math
import os
import secrets
import threading
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError

from orch_checkpoint_obstore import clouds, expiry
from orch_checkpoint_obstore.failures import explained, is_no_bucket, silent
from orch_core.contracts.checkpoint import CheckpointStore, SizedChunks, scheme_of
from orch_core.contracts.errors import ConfigurationError, Unreachable

if TYPE_CHECKING:
    from obstore import GetResult

CHUNK = 16 * 1024 * 1024
# The limits of S3 and Google Cloud Storage; Azure's are higher. Within them, a part has at most 525 MiB, which all
# three accept.
MOST_PARTS = 10_000
LARGEST_OBJECT = 5 << 40  # bytes
PARALLEL = 4
ANSWER_S = 15.0  # for a request that moves at most one chunk
PARTS_S = 60.0  # for one of PARALLEL concurrent chunks
COMPLETE_S = 600.0  # for the last chunks, and until the server has put all of them together
TRIES = 5  # attempts to write or read an object that others are changing
NONCE = "orchnonce"  # a metadata key; Azure allows only letters
RACERS = 8
RACES = 3


class BucketStore(CheckpointStore):
    """A checkpoint store that keeps its objects in a folder of an S3, Google Cloud Storage or Azure bucket.

    Args:
        url: ``s3://bucket/folder``, ``gs://bucket/folder`` or ``az://container/folder``.

    Raises:
        ConfigurationError: From the constructor or any operation, if the user has to fix something.
        Unreachable: From any operation that may succeed later.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._quick = clouds.opened(url, ANSWER_S)
        self._bulk = clouds.opened(url, PARTS_S)
        self._uploads = clouds.opened(url, COMPLETE_S)
        self._proof = threading.Lock()
        self._proven = False  # the server honours conditional writes

    def put(self, key: str, data: bytes | Iterator[bytes]) -> None:
        size = len(data) if isinstance(data, bytes) else data.size if isinstance(data, SizedChunks) else 0
        if size > LARGEST_OBJECT:
            raise ConfigurationError(
                f"{key} would have {size / 1e9:,.1f} GB, and a bucket takes objects of up to "
                f"{LARGEST_OBJECT / 1e9:,.1f} GB: use more workers or servers, so that each writes less, or a folder"
            )
        with self._explained():
            if isinstance(data, bytes) and size <= CHUNK:
                obstore.put(self._quick, key, data, use_multipart=False)
            else:
                part_size = max(CHUNK, math.ceil(size / MOST_PARTS))
                asyncio.run(self._upload(key, (data,) if isinstance(data, bytes) else data, part_size))

    def put_if_absent(self, key: str, data: bytes) -> bool:
        """Write an object unless `key` exists, and return whether this call created it.

        The first call tests whether the server honours conditional writes, and raises ConfigurationError if not. The
        test costs about RACES * RACERS requests, so it is not run for callers that only read or write unconditionally.
        """
        with self._proof:
            if not self._proven:
                self._prove()
                self._proven = True
        return self._create(key, data)

    def get(self, key: str, start: int = 0, stop: int | None = None) -> bytes:
        for _ in range(TRIES):
            with self._explained(key):
                whole = obstore.get(self._quick, key)
                size = whole.meta["size"]
                if size <= CHUNK:
                    return bytes(whole.bytes())[start:stop]
                found = self._in_parts(key, whole, range(size)[start:stop])
            if found is not None:
                return found
        raise Unreachable(f"{key} in {self._url} is written all the time: try again later")

    def list(self, prefix: str) -> Iterator[str]:
        folder = prefix.rpartition("/")[0]  # obstore lists only by folder, not by any prefix
        with self._explained():
            found = [row["path"] for rows in obstore.list(self._quick, folder or None) for row in rows]
        yield from sorted(key for key in found if key.startswith(prefix))

    def delete(self, key: str) -> None:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            obstore.delete(self._quick, key)

    def warnings(self) -> Sequence[str]:
        return expiry.warnings(scheme_of(self._url), os.environ, datetime.now(UTC))

    @contextlib.contextmanager
    def _explained(self, key: str | None = None) -> Iterator[None]:
        """Translate obstore's errors in the block to orch's. If `key` is given, a missing object raises KeyError."""
        try:
            yield
        except FileNotFoundError as error:
            if key is not None and not is_no_bucket(error):
                raise KeyError(key) from error
            raise explained(self._url, error) from error
        except BaseError as error:
            raise explained(self._url, error) from error

    async def _upload(self, key: str, data: Iterable[bytes], part_size: int) -> None:
        """Upload `data` in parts of `part_size` bytes.

        The upload fails if the server accepts nothing for PARTS_S, or has not finished COMPLETE_S after the end of
        `data`. Both times grow with the size of a part.
        """
        parts_s = PARTS_S * part_size / CHUNK
        complete_s = COMPLETE_S * part_size / CHUNK
        client = self._uploads if part_size == CHUNK else clouds.opened(self._url, complete_s)
        now = asyncio.get_running_loop().time
        nonce = secrets.token_hex(16)

        async def taken() -> AsyncIterator[memoryview]:
            for piece in data:
                for at in range(0, len(piece), CHUNK):
                    limit.reschedule(now() + parts_s)
                    yield memoryview(piece)[at : at + CHUNK]
            limit.reschedule(now() + complete_s)

        try:
            async with asyncio.timeout(parts_s) as limit:
                await obstore.put_async(
                    client,
                    key,
                    taken(),
                    attributes={NONCE: nonce},
                    chunk_size=part_size,
                    max_concurrency=PARALLEL,
                )
        except (BaseError, FileNotFoundError, TimeoutError) as error:
            if self._has(key, nonce):
                return  # only the answer was lost
            if isinstance(error, TimeoutError):
                raise silent(self._url) from error
            raise

    def _has(self, key: str, nonce: str) -> bool:
        """Return whether the object at `key` was written with `nonce`. Errors count as False."""
        with contextlib.suppress(BaseError, FileNotFoundError):
            return obstore.get(self._quick, key).attributes.get(NONCE) == nonce
        return False

    def _in_parts(self, key: str, whole: GetResult, wanted: range) -> bytes | None:
        """Download the byte range `wanted` in parallel chunks. Return None if the object was replaced meanwhile."""

        def part(start: int) -> obstore.Bytes | None:
            span = (start, min(start + CHUNK, wanted.stop))
            found = obstore.get(self._bulk, key, options={"range": span})
            return found.bytes() if found.meta["e_tag"] == whole.meta["e_tag"] else None

        read = io.BytesIO()
        with ThreadPoolExecutor(PARALLEL, "orch-bucket") as pool:
            for piece in pool.map(part, range(wanted.start, wanted.stop, CHUNK)):
                if piece is None:
                    return None
                read.write(piece)
        return read.getvalue()

    def _create(self, key: str, data: bytes) -> bool:
        """Create an object with a conditional write, and return whether this call created it.

        A server also answers "already exists" after a conflict that no writer won, and when obstore retries a request
        whose response was lost. The nonce shows who wrote the existing object.
        """
        nonce = secrets.token_hex(16)
        for _ in range(TRIES):
            with self._explained():
                try:
                    obstore.put(self._quick, key, data, mode="create", attributes={NONCE: nonce})
                    return True
                except AlreadyExistsError as error:  # obstore raises it for every conflict
                    if isinstance(explained(self._url, error), ConfigurationError):
                        raise
                try:
                    return obstore.get(self._quick, key).attributes.get(NONCE) == nonce
                except FileNotFoundError:
                    continue
        raise Unreachable(f"{key} in {self._url} can neither be written nor read: try again later")

    def _prove(self) -> None:
        """Race concurrent writers for one key, and raise ConfigurationError if more than one wins.

        Sequential writes would not suffice: some servers refuse a later writer but let several simultaneous ones win.
        """
        keys = [f"race-{secrets.token_hex(8)}" for _ in range(RACES)]
        with ThreadPoolExecutor(RACERS, "orch-bucket") as pool:
            for key in keys:
                start = threading.Barrier(RACERS)

                def write(_: int, key: str = key, start: threading.Barrier = start) -> bool:
                    start.wait()
                    return self._create(key, b"")

                won = sum(pool.map(write, range(RACERS)))
                self.delete(key)
                if won > 1:
                    raise ConfigurationError(
                        f"the server of {self._url} does not honour conditional writes (If-None-Match): {won} of"
                        f" {RACERS} writers created one object; use a store that does, such as those of AWS, Google,"
                        " Azure, Cloudflare R2, MinIO or Ceph"
                    )
