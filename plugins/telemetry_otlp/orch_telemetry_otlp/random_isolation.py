"""Isolation of the OpenTelemetry SDK from the global state of Python's `random` module.

Training is bit-for-bit reproducible, which includes the script's use of `random`. The SDK also draws from it, for ids,
retry jitter and exemplar sampling. It does so in another thread, and more often if the receiver is slow. So the SDK's
modules are patched to use a private generator.
"""

import random
import sys

ROOT = "opentelemetry"
_SHARED = random.random.__self__  # type: ignore[attr-defined]  # the global generator behind `random`'s functions


def detach() -> list[str]:
    """Patch all loaded OpenTelemetry modules to use a private random generator, and return the patched names.

    Calling it again patches only modules that were loaded since.
    """
    own, changed = random.Random(), []
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] != ROOT:
            continue
        for attribute, value in list(vars(module).items()):
            if value is random:
                setattr(module, attribute, own)
            elif getattr(value, "__self__", None) is _SHARED:
                setattr(module, attribute, getattr(own, value.__name__))
            else:
                continue
            changed.append(f"{name}.{attribute}")
    return changed
