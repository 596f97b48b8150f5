"""The entry points ``orch.integration:lightning`` and ``orch.integration:pytorch_lightning``.

They give orch's strategy to every Lightning Trainer that a script creates.
"""

import functools
import importlib
import inspect
import os
import signal
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from orch_core.contracts.errors import NeedsTorchrun
from orch_core.hookspecs import hookimpl
from orch_integration_lightning import unsupported_settings
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "lightning.Trainer.{__init__,fit}",
    "lightning.Fabric.launch",
    "lightning.pytorch.strategies.StrategyRegistry.register",
    "lightning.pytorch.utilities.rank_zero_only.rank",
    reason="Gives every Trainer orch's strategy, and refuses a Fabric of several processes.",
    off="--no-integrations",
)


@hookimpl
def orch_integrate(after_import: Callable[[str, Callable[[], object]], None]) -> None:
    """Patch the Trainer of `lightning` and of `pytorch_lightning` on import. Each package has its own copy."""
    from orch_adapters import install_setup

    install_setup(after_import)
    after_import("lightning.pytorch.trainer.trainer", lambda: adopt("lightning.pytorch"))
    after_import("pytorch_lightning.trainer.trainer", lambda: adopt("pytorch_lightning"))
    after_import("lightning.fabric.fabric", lambda: _guard_fabric("lightning.fabric.fabric"))
    after_import("lightning_fabric.fabric", lambda: _guard_fabric("lightning_fabric.fabric"))


@hookimpl
def orch_prepare_program(package: str) -> None:
    from orch_adapters import share_time

    share_time(package)


@functools.cache
def adopt(framework: str) -> None:
    """Patch the `Trainer` class of the module `framework`, so that Trainers created from now on use orch's strategy."""
    import orch_adapters
    from orch_integration_lightning import loggers, prediction_writers, version_checks
    from orch_integration_lightning.strategy import OnOrch, strategy_of
    from orch_runtime.api.training import ScriptStopped, adapter_session, declare_processes

    module = importlib.import_module(framework)
    PATCH.set(module.utilities.rank_zero_only, "rank", int(os.environ.get("RANK", "0")))
    strategy = strategy_of(framework)
    PATCH.hook(
        module.strategies.StrategyRegistry.register, OnOrch.strategy_name, strategy, description="trains on orch"
    )
    environments = importlib.import_module(f"{framework}.plugins.environments")
    kind = module.Trainer
    plain_init = kind.__init__
    plain_fit = kind.fit

    @functools.wraps(plain_init)
    def make(self: Any, *args: Any, strategy: Any = "auto", plugins: Any = None, **options: Any) -> None:
        nodes = int(options.pop("num_nodes", 1))
        devices = _count(options.pop("devices", "auto"), options.get("accelerator", "auto"), strategy) * nodes
        declare_processes(devices)  # for the command in a refusal
        adapter_session().warn_once(filter(None, [version_checks.check(framework)]))
        if not isinstance(strategy, OnOrch):
            unsupported_settings.check_strategy(strategy)
            parts = ("accelerator", "checkpoint_io", "precision_plugin")
            strategy = strategy_of(framework)(**{name: getattr(strategy, f"_{name}", None) for name in parts})
        strategy.nodes = nodes
        strategy.devices = devices
        folders = SimpleNamespace(root=options.get("default_root_dir"))
        orch_adapters.settle(folders, "root")
        orch_adapters.claim_folder(folders.root)
        options["default_root_dir"] = folders.root
        given = plugins if isinstance(plugins, list | tuple) else [plugins]
        chosen = next((plugin for plugin in given if isinstance(plugin, environments.ClusterEnvironment)), None)
        _keep_requeueing(chosen, environments.SLURMEnvironment)
        kept = [
            plugin for plugin in given if plugin is not None and not isinstance(plugin, environments.ClusterEnvironment)
        ]
        plain_init(self, *args, strategy=strategy, plugins=kept or None, devices=1, num_nodes=1, **options)

    @functools.wraps(plain_fit)
    def fit(self: Any, *args: Any, **options: Any) -> Any:
        if not isinstance(self.strategy, OnOrch):
            raise NeedsTorchrun("a copied or unpickled Trainer cannot train on orch: create a new Trainer")
        given = inspect.getcallargs(plain_fit, self, *args, **options)
        requested = None if given["ckpt_path"] is None else os.fspath(given["ckpt_path"])
        given["ckpt_path"] = orch_adapters.decide("ckpt_path", requested)
        self.strategy.continues_other = given["ckpt_path"] is not None
        if (requested or given["ckpt_path"]) and self.strategy.overrides_ckpt_path():
            given["ckpt_path"] = None
        try:
            return plain_fit(**given)
        except ScriptStopped:
            if self.strategy.processes == 1:
                adapter_session().leave_end_to_main()
            raise

    PATCH.set(kind, "__init__", make)
    PATCH.set(kind, "fit", fit)
    loggers.adopt(framework)
    prediction_writers.adopt(module)
    orch_adapters.watch(kind, "is_global_zero", "global_rank")
    orch_adapters.watch(module.LightningModule, "global_rank")
    orch_adapters.show_world_size(kind, "world_size", _processes_of)
    orch_adapters.show_world_size(kind, "num_nodes", _nodes_of)
    orch_adapters.show_world_size(kind, "num_devices", lambda trainer: _processes_of(trainer) // _nodes_of(trainer))
    strategy.world_size = property(lambda _: 1, lambda *_: None)
    orch_adapters.show_world_size(strategy, "world_size", lambda instance: instance.processes)


def _processes_of(trainer: Any) -> int:
    return int(getattr(trainer.strategy, "processes", 1))  # a copy of a Trainer has Lightning's own strategy


def _nodes_of(trainer: Any) -> int:
    return int(getattr(trainer.strategy, "nodes", 1))


def _count(devices: Any, accelerator: Any, strategy: Any) -> int:
    """Return the number of devices on each node that a Trainer with these arguments would use."""
    if devices in ("auto", "-1", -1):
        from orch_adapters import gpus_of_script

        is_gpu = accelerator in ("auto", "gpu", "cuda") or type(accelerator).__name__ == "CUDAAccelerator"
        uses_all = is_gpu and not unsupported_settings.is_single_device(strategy)
        return gpus_of_script(f"the Trainer has devices={devices!r}") if uses_all else 1
    if isinstance(devices, str):
        devices = [part for part in devices.split(",") if part.strip()] if "," in devices else int(devices)
    if isinstance(devices, list | tuple):
        return max(1, len(devices))
    return max(1, devices) if isinstance(devices, int) else 1


def _keep_requeueing(chosen: Any, slurm: Any) -> None:
    """Have orch requeue the Slurm job if Lightning would, given the script's `chosen` cluster environment or None."""
    from orch_runtime.api.training import adapter_session

    if chosen is None and slurm.detect():
        number = signal.SIGUSR1
    elif isinstance(chosen, slurm) and chosen.auto_requeue:
        number = signal.Signals(chosen.requeue_signal)
    else:
        return
    if not callable(signal.getsignal(number)):  # Lightning leaves the script's own handler alone
        adapter_session().requeue_at(number)


@functools.cache
def _guard_fabric(module: str) -> None:
    fabric = sys.modules[module].Fabric
    plain_launch = fabric.launch

    @functools.wraps(plain_launch)
    def launch(self: Any, *args: Any, **options: Any) -> Any:
        unsupported_settings.check_fabric(self.world_size)
        return plain_launch(self, *args, **options)

    PATCH.set(fabric, "launch", launch)
