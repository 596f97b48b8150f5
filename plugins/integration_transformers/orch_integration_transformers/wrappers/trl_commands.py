"""The script and settings of a training command of TRL, such as `trl sft`.

TRL runs ``trl.scripts.NAME``. Flags and keys of `--config` that the script does not know go to torchrun if that knows
them all, and otherwise to `accelerate launch`. The script's arguments are parsed but not validated here, because that
needs the devices of the workers' hosts.
"""

import importlib
import os
import re
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import yaml
from accelerate.commands.config.config_args import default_config_file
from torch.distributed import run as torchrun

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.wrapper import Unwrapped, Wrapper
from orch_integration_transformers.wrappers import accelerate_launch
from orch_runtime.api.host import SCRIPT_SECRET_WORDS

SECRET = re.compile(f"{SCRIPT_SECRET_WORDS}|://[^/]*@", re.IGNORECASE)


def unwrap(args: Sequence[str]) -> Unwrapped:
    """Return the script and settings that the `trl` command would run with `args`."""
    commands = importlib.import_module("trl.cli.commands")  # TRL is not a dependency
    names = [command.name for command in commands.get_commands() if isinstance(command, commands.TrainingCommand)]
    if not args or args[0] not in names:
        raise ConfigurationError(f"name one of its commands that train: {', '.join(names)}")
    name, *words = args
    module = f"trl.scripts.{name}"
    config, flags = _read_config(words)
    variables = {str(key): str(value) for key, value in config.pop("env", {}).items()}
    parser = importlib.import_module(module).make_parser()
    of_file = parser.set_defaults_with_config(**config)
    _, of_command = parser.parse_known_args(flags)
    launched = _launch([*of_file, *of_command], module)
    assert launched.wrapper is not None
    # The script sets all of the file's variables again after its imports, so secrets need not be stored with the job.
    public = {key: value for key, value in variables.items() if not SECRET.search(f"{key}={value}")}
    environment = {**public, **launched.wrapper.environment}
    wrapper = replace(launched.wrapper, words=("trl", name, *of_command), environment=environment)
    return replace(launched, script=module, module=True, args=_without(words, of_command), wrapper=wrapper)


def _read_config(words: list[str]) -> tuple[dict[str, Any], list[str]]:
    """Return the contents of the `--config` file, and the remaining command-line arguments."""
    if "--config" not in words[:-1]:
        return {}, words
    at = words.index("--config")
    config = yaml.safe_load(Path(words[at + 1]).read_bytes())
    if not isinstance(config, dict):
        raise ConfigurationError(f"{words[at + 1]} must contain a YAML mapping")
    return config, [*words[:at], *words[at + 2 :]]


def _launch(flags: list[str], module: str) -> Unwrapped:
    parser = torchrun.get_args_parser()
    typed, unknown = parser.parse_known_args([*flags, module])
    if unknown or (not flags and os.path.isfile(default_config_file)):
        flags = importlib.import_module("trl.cli.accelerate_config").resolve_accelerate_config_argument(flags)
        launched = accelerate_launch.unwrap((), [*flags, module])
    else:
        parser.set_defaults(nproc_per_node="0")
        launched = _of_torchrun(parser.parse_args([*flags, module]), parser.parse_args([typed.training_script]))
    if launched.script != module:
        raise ConfigurationError(f"no option takes the value {launched.script!r}")
    return launched


def _of_torchrun(typed: Namespace, defaults: Namespace) -> Unwrapped:
    fewest, hosts = torchrun.parse_min_max_nnodes(typed.nnodes)
    if fewest != hosts or not typed.nproc_per_node.isdigit():
        raise ConfigurationError("--nnodes and --nproc_per_node determine the global batch: give one number for each")
    unused = accelerate_launch.changed(vars(typed), vars(defaults)) - {"nnodes", "nproc_per_node"}
    given = int(typed.nproc_per_node)
    processes = hosts * (given or _gpus())
    wrapper = Wrapper((), processes=processes if given or processes > 1 else 0, hosts=hosts, uses_all_devices=not given)
    return Unwrapped(typed.training_script, wrapper=wrapper, messages=accelerate_launch.without_effect(unused))


def _gpus() -> int:
    """Return the number of processes that TRL starts on this host by default."""
    return max(1, torch.accelerator.device_count())


def _without(words: Sequence[str], removed: Sequence[str]) -> tuple[str, ...]:
    """Return `words` without their subsequence `removed`."""
    kept = [*words]
    at = 0
    for word in removed:
        at = kept.index(word, at)
        del kept[at]
    return tuple(kept)
