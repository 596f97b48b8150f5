"""The space that is left under a Kubernetes pod's storage limits, which the file system does not report.

The kubelet adds up the container's writable layer, its logs and the pod's emptyDir volumes, and evicts the pod if the
sum exceeds the limit. No write fails before that. A container cannot read the sum, so this module estimates it from the
files in the store, in those volumes, and in the folders to which programs usually write.
"""

import json
import math
import os
import time
from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError

LIMIT = "ORCH_STORAGE_LIMIT"
REQUEST = "ORCH_STORAGE_REQUEST"
VOLUMES = "ORCH_STORAGE_VOLUMES"
FOLDER_VARIABLES = ("HF_HOME", "TORCH_HOME", "XDG_CACHE_HOME", "HOME")
LAYER = Path("/")  # the mount point of the container's image and writable layer
CREATED_WITH_CONTAINER = Path("/dev/fd")  # a link that the container runtime makes after it has unpacked the image
SEARCH_S = 2.0  # the longest search outside the store, because a checkpoint waits for it
REUSE_S = 30.0  # how long the result of that search is used
BLOCK_SIZE = 512  # the unit of st_blocks


@dataclass(frozen=True, slots=True)
class PodLimits:
    """A pod's storage limits in bytes, and the folders whose files count towards them."""

    total: int  # 0 if unknown; for a pod without a limit, what the node offers to all pods
    is_requested: bool  # a pod with a limit has a request, which defaults to the limit
    volumes: Mapping[Path, int | None]  # each mount point's own limit; 0: it has none; None: its files do not count
    folders: tuple[Path, ...]  # where programs usually write

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> PodLimits | None:
        """Return the limits that a launcher has put into `environment`, if any. Raises ConfigurationError."""
        if not environment.get(LIMIT):
            return None
        folders = [".", *filter(None, map(environment.get, FOLDER_VARIABLES)), environment.get("TMPDIR", "/tmp")]
        try:
            volumes = json.loads(environment.get(VOLUMES, "{}"))
            return cls(
                total=int(environment[LIMIT]),
                is_requested=environment.get(REQUEST) != "0",
                volumes={(LAYER / path).resolve(): size for path, size in volumes.items()},
                folders=tuple(Path(folder).resolve() for folder in folders),
            )
        except (ValueError, AttributeError) as error:
            raise ConfigurationError(f"{LIMIT} must be a number of bytes, and {VOLUMES} a JSON object") from error

    def counted_mount(self, path: Path) -> Path | None:
        """Return the mount point of the resolved `path`, or None if files there do not count towards the limits."""
        ancestors = (path, *path.parents)
        mount = next((folder for folder in ancestors if folder in self.volumes), LAYER)
        if self.volumes.get(mount, 0) is None:
            return None
        with suppress(OSError):
            existing = next(filter(Path.exists, ancestors))
            if existing.stat().st_dev == mount.stat().st_dev:  # otherwise the cluster has added a volume
                return mount
        return None


class PodStorage:
    """The part of a pod's limited storage that is available to the checkpoint store in the folder `root`."""

    def __init__(self, root: Path, limits: PodLimits) -> None:
        self._root = root
        self._limits = limits
        self._used_elsewhere = Counter[Path]()
        self._searched_at = -math.inf

    def limit(self) -> int | None:
        """Return the lowest limit that the pod's manifest puts on the store, in bytes, or None if there is none."""
        mount = self._limits.counted_mount(self._root.resolve())
        if mount is None:
            return None
        total = self._limits.total if self._limits.is_requested else 0
        return min(filter(None, (total, self._limits.volumes.get(mount))), default=None)

    def free(self) -> int | None:
        """Return how many more bytes the store may write, or None if no limit applies to its folder."""
        root = self._root.resolve()
        mount = self._limits.counted_mount(root)
        if mount is None:
            return None
        used = Counter({mount: sum(file.st_blocks * BLOCK_SIZE for file in _files(root))})
        if self.limit() is not None:  # a pod that may use the node's whole disk is spared the search
            used += self._elsewhere(root)
        budgets = [(self._limits.total, used.total()), (self._limits.volumes.get(mount), used[mount])]
        return min((max(0, limit - taken) for limit, taken in budgets if limit), default=None)

    def _elsewhere(self, root: Path) -> Counter[Path]:
        """Return the bytes that the pod has written outside `root`, for each mount point."""
        if time.monotonic() - self._searched_at < REUSE_S:
            return self._used_elsewhere
        deadline = time.monotonic() + SEARCH_S
        folders = dict.fromkeys((*self._limits.folders, *self._limits.volumes))
        skipped = {*map(str, (root, *folders))}
        used = Counter[Path]()
        for folder in folders:
            mount = self._limits.counted_mount(folder)
            if mount is None or folder == LAYER or folder.is_relative_to(root):
                continue
            since = _container_created_at() if mount == LAYER else -math.inf  # the image's files do not count
            files = _files(folder, skipped, deadline)
            used[mount] += sum(file.st_blocks * BLOCK_SIZE for file in files if file.st_ctime >= since)
        self._used_elsewhere = used
        self._searched_at = time.monotonic()
        return used


def _container_created_at() -> float:
    try:
        return CREATED_WITH_CONTAINER.lstat().st_ctime
    except OSError:
        return math.inf


def _files(top: Path, skipped: Collection[str] = (), deadline: float = math.inf) -> Iterator[os.stat_result]:
    """Yield the status of each file below `top` once, without following links or entering other file systems.

    The search leaves out the `skipped` paths, and ends at the monotonic time `deadline`.
    """
    folders = deque([str(top)])
    seen = set[int]()
    while folders:
        with suppress(OSError), os.scandir(folders.popleft()) as entries:
            for entry in entries:
                if time.monotonic() > deadline:
                    return
                if entry.path in skipped:
                    continue
                with suppress(OSError):  # another process may have deleted the file
                    status = entry.stat(follow_symlinks=False)
                    if entry.is_dir(follow_symlinks=False):
                        if status.st_dev == top.stat().st_dev:
                            folders.append(entry.path)
                    elif status.st_ino not in seen:
                        seen.add(status.st_ino)
                        yield status
