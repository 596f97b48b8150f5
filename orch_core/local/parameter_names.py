"""What a parameter is called, whatever its model is wrapped in.

`torch.compile`, `DataParallel` and others put a model into a module of their own, and so a part into each name:
`_orig_mod.0.weight`. The same model may be wrapped today and not tomorrow, so no name that orch stores has such a part.
"""

import re
from collections.abc import Iterable

COMPILED = "_orig_mod"  # what `torch.compile` calls the model in its own module
_WRAPPERS = re.compile(rf"(?<![^.:])(?:{COMPILED}|module)\.")


def bare(name: str) -> str:
    """Without the parts that may come from a wrapper."""
    return _WRAPPERS.sub("", name)


def true_names(names: Iterable[str]) -> dict[str, str]:
    """Of all tensors of some models, by the names that PyTorch gives them. They keep these if two would otherwise be
    called the same: then `module` is a part of the script's own model."""
    found = {name: bare(name) for name in names}
    return found if len({*found.values()}) == len(found) else {name: name for name in found}


def exported(name: str) -> str:
    """What the plain model's `state_dict()` calls a tensor. `name`: what the script's own does. A part `module` may be
    the model's own, so it stays."""
    return name.replace(f"{COMPILED}.", "")
