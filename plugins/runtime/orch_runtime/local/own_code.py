"""The packages whose frames and objects belong to orch, and not to the user's script."""

import os
from importlib.util import find_spec

PACKAGES = frozenset({"orch_core", "orch_runtime", "orch_adapters", "orch_streams", "orch_testing", "orch_replay"})
_FOLDERS = tuple(f"{os.path.dirname(spec.origin)}/" for spec in map(find_spec, PACKAGES) if spec and spec.origin)


def is_orch_module(name: str) -> bool:
    return name.partition(".")[0] in PACKAGES


def is_orch_file(path: str) -> bool:
    """Return whether `path` is inside an installed package of orch. A user's folder may have the same name."""
    return path.startswith(_FOLDERS)
