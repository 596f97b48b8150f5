"""The package extras that install orch's own plugins, and the pip command that adds such an extra.

The command names the source that orch-core itself came from, never a bare package name: orch is not on PyPI, where
anyone could publish a package of that name.
"""

import json
import shlex
from collections.abc import Mapping
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

CORE = "orch-core"
PARTS = ("runtime", "streams", "testing")  # the extras whose plugins are always installed with orch-core
_COMMANDS = (
    "run attach status scale drain evict restore update stop logs checkpoint dashboard alerts coordinator agent worker "
    "history stacks doctor resume"
)
_WRAPPERS = ("accelerate", "accelerate-launch", "accelerate.commands.launch", "trl")
#: The extra that installs a plugin, by the plugin's kind and name.
EXTRAS: Mapping[tuple[str, str], str] = {
    ("consensus", "raft"): "raft",
    ("sync", "allreduce"): "allreduce",
    ("sync", "paramserver"): "paramserver",
    ("sync", "powersgd"): "powersgd",
    ("sync", "quantized"): "quantized",
    ("sync", "topk"): "topk",
    ("checkpoint", "local"): "checkpoint-local",
    ("checkpoint", "s3"): "checkpoint-obstore",
    ("checkpoint", "gs"): "checkpoint-obstore",
    ("checkpoint", "az"): "checkpoint-obstore",
    ("loader", "streams"): "streams",
    ("guard", "default"): "guard",
    ("observer", "notify"): "notify",
    ("telemetry", "otlp"): "otlp",
    ("dashboard", "panel"): "dashboard",
    ("launch", "k8s"): "kubernetes",
    ("launch", "kubernetes"): "kubernetes",
    ("launch", "ray"): "ray",
    ("launch", "slurm"): "slurm",
    ("launch", "ssh"): "ssh",
    ("integration", "accelerate"): "transformers",
    ("integration", "lightning"): "lightning",
    ("integration", "pytorch_lightning"): "lightning",
    ("integration", "transformers"): "transformers",
    **{("wrapper", name): "transformers" for name in _WRAPPERS},
    **{("command", name): "runtime" for name in _COMMANDS.split()},
    ("command", "plugins.new"): "testing",
    ("command", "plugins.check"): "testing",
    ("command", "plugins.compare"): "compare",
    ("command", "check"): "check",
    **{("command", name): "demo" for name in ("demo", "doctor.train")},
    ("command", "torchrun"): "torchrun",
    ("command", "jobs"): "jobs",
    ("command", "replay"): "replay",
}
_RAFT = ("consensus", "raft")
_ALLREDUCE = ("sync", "allreduce")
#: The plugins that the jobs of a command use by default. The message about a missing command names them too.
USED_BY_COMMAND = {"check": (_RAFT, _ALLREDUCE), "demo": (_RAFT, _ALLREDUCE), "torchrun": (_RAFT,)}


def install_command(extras: str, origin: Mapping[str, Any] | None = None) -> str:
    """Return the pip command that adds extras to this installation.

    Args:
        extras: The names of the extras, separated by commas.
        origin: The content of orch-core's ``direct_url.json`` (PEP 610). By default, the installed file is read.
    """
    origin = _origin() if origin is None else origin
    requirement = f"{CORE}[{extras}]"
    url = str(origin.get("url", ""))
    path = Path(unquote(urlsplit(url).path))
    if vcs := origin.get("vcs_info"):
        revision = f"@{vcs['requested_revision']}" if "requested_revision" in vcs else ""
        arguments = [f"{requirement} @ {vcs['vcs']}+{url}{revision}"]
    elif "dir_info" in origin:
        arguments = [*(["--editable"] if origin["dir_info"].get("editable") else []), f"{path}[{extras}]"]
    else:
        arguments = ["--find-links", str(path.parent) if url.startswith("file:") else "FOLDER_OF_WHEELS", requirement]
    return shlex.join(["pip", "install", *arguments])


def _origin() -> Mapping[str, Any]:
    try:
        return dict(json.loads(distribution(CORE).read_text("direct_url.json") or "{}"))
    except PackageNotFoundError, ValueError:
        return {}
