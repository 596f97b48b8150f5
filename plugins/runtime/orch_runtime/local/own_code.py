"""The packages whose frames and objects belong to orch, and not to the user's script."""

PACKAGES = frozenset({"orch_core", "orch_runtime", "orch_adapters", "orch_streams", "orch_testing"})


def is_orch_module(name: str) -> bool:
    return name.partition(".")[0] in PACKAGES


def is_orch_file(path: str) -> bool:
    return not PACKAGES.isdisjoint(path.split("/"))
