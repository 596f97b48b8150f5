"""Plugins that fit a framework to orch: each is named after the module that it waits for.

When a script imports that module, the plugin's hook is called, before the script goes on. So a job whose script does
not use the framework loads nothing of the plugin, and one that does need not be changed. A worker that was forked may
have the module already: then the hook is called before the script begins.
"""

import functools
import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

from orch_core import plugins

KIND = "integration"

Act = Callable[[], object]


class Imports:
    """A finder that finds nothing by itself, and knows when modules have been imported."""

    def __init__(self) -> None:
        self._waiting: dict[str, list[Act]] = {}

    def after(self, name: str, act: Act) -> None:
        """Call `act` once the module `name` has been imported: now, if it has been."""
        module = sys.modules.get(name)
        if module is not None and not _is_being_imported(module):
            act()
        else:
            self._waiting.setdefault(name, []).append(act)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """As the import system calls it. The other finders find the module; its loader then tells when it is done."""
        acts = self._waiting.pop(name, None)
        if acts is None:
            return None
        try:
            spec = importlib.util.find_spec(name)  # comes back to this method, which has forgotten the name
        finally:
            self._waiting[name] = acts  # the import may fail, or a library only asks whether the module is installed
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        @functools.wraps(execute)
        def tell(module: ModuleType) -> None:
            execute(module)
            for act in self._waiting.pop(name, ()):
                act()

        spec.loader.exec_module = tell  # type: ignore[method-assign]  # each module has a loader of its own
        return spec


def _is_being_imported(module: ModuleType) -> bool:
    return bool(getattr(getattr(module, "__spec__", None), "_initializing", False))


def watch(seed: Act) -> Imports:
    """Call the installed plugins when it is time. `seed`: called before, because a script that knows nothing of orch
    does not call ``orch.init()`` before it builds its model."""
    imports, installed = Imports(), plugins.installed()

    def integrate(name: str) -> None:
        seed()
        installed.integrate(name, imports.after)

    for name in dict.fromkeys(plugin.name for plugin in installed.available() if plugin.kind == KIND):
        imports.after(name, functools.partial(integrate, name))
    sys.meta_path.insert(0, imports)
    return imports
