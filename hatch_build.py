"""A build hook that lets `pip install "orch-core[raft] @ git+URL"` find the plugins in the same checkout.

The requirements name our other distributions, which is enough for an index or for `pip --find-links dist`. But when pip
builds from the repository there may be no such index, and a stranger's package could have one of the names.
"""

import os
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

BUILT_BY_PIP = "PIP_BUILD_TRACKER"  # `make wheels` does not use pip, because its wheels must not name local folders


class LocalPlugins(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        if BUILT_BY_PIP in os.environ:
            for requirements in (metadata["dependencies"], *metadata["optional-dependencies"].values()):
                requirements[:] = map(self._with_folder, requirements)

    def _with_folder(self, name: str) -> str:
        folder = Path(self.root, "plugins", name.removeprefix("orch-").replace("-", "_"))
        return f"{name} @ {folder.as_uri()}" if folder.is_dir() else name  # a source distribution has only the core
