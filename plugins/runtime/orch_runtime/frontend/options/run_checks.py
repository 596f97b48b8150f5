"""Validators for the option values of `orch run`.

An invalid value ends the command with exit code 2 and a one-sentence message that quotes the value. Register a
validator for a single option as that option's `Flag.check`. An error in a configuration file is then reported with its
line number.
"""

import difflib
import os
import re
import shlex
import shutil
import stat
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import urlsplit

import click

from orch_core import cgroups
from orch_core.contracts.cursor import Reshardings, parse_reshardings
from orch_core.contracts.device_messages import too_few_devices
from orch_core.contracts.guard import parse_steps
from orch_core.contracts.job import WORKERS_LIMIT, JobSpec, read_interval
from orch_runtime.local import proc
from orch_runtime.protocol.keep_best import Metric
from orch_runtime.protocol.sharding.shard_assignment import MOST_SHARDS

MOST_WORKERS_BY_DEFAULT = 4
MOST_WORKERS = WORKERS_LIMIT
UNSHARDED_STRATEGIES = ("paramserver", "powersgd", "quantized", "topk")
MOST_PROCESSES = 64  # of a worker; local rank 0 serves the others one by one
SEED_LIMIT = 2**63
JOB_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
DEVICE_FILES = Path("/dev")
DRIVER_GPUS = Path("/proc/driver/nvidia/gpus")
VISIBLE_GPU = re.compile(r"\d+|(GPU|MIG)-.+")

Check = Callable[[str, Any], Any]  # (flag or variable name, value) -> validated value


def checked_by(check: Check) -> Callable[[click.Context, click.Parameter, Any], Any]:
    """Wrap the validator `check` as a click callback.

    For its error messages, `check` receives the name of the flag or environment variable that set the value.
    """

    def callback(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
        is_nothing = value in (None, "") and is_default(ctx, param.name)
        is_variable = ctx.get_parameter_source(param.name or "") is click.core.ParameterSource.ENVIRONMENT
        return value if is_nothing else check(str(param.envvar) if is_variable else param.opts[0], value)

    return callback


def is_default(ctx: click.Context, name: str | None) -> bool:
    """Return whether an option has its default value because the user did not set it."""
    return name is not None and ctx.get_parameter_source(name) is click.core.ParameterSource.DEFAULT


def worker_count(option: str, value: int) -> int:
    if value > MOST_WORKERS:
        refuse(f"{option} {value} is too many: a job can have at most {MOST_WORKERS} workers")
    return from_1(option, value)


def worker_numbers(
    workers: int | None, low: int | None, high: int | None, processes: int = 1, threads: int = 1
) -> tuple[int, int, int]:
    """Check that `--workers`, `--min-workers` and `--max-workers` are consistent, and return them in that order.

    A missing value gets a default that is compatible with the others.
    """
    low = low or 1
    if high is not None and low > high:
        refuse(f"--min-workers {low} is more than --max-workers {high}")
    if workers is None:
        workers = max(low, min(default_workers(processes, threads), high or MOST_WORKERS))
    if low > workers:
        refuse(f"--min-workers {low} is more than --workers {workers}")
    if high is not None and high < workers:
        refuse(f"--max-workers {high} is less than --workers {workers}")
    return workers, low, high or MOST_WORKERS


def reshardings(option: str, text: str) -> Reshardings:
    """Parse the value of `--shards` into (first step, number of shards) pairs.

    The value is a single number or a schedule. For example, `3,5@120` means 3 shards at first, and 5 from step 120 on.
    """
    try:
        schedule = parse_reshardings(text)
    except ValueError as error:
        refuse(f"{option} {text}: {error}; give a number, or 3,5@120 for 5 shards instead of 3 from step 120 on")
    if most := next((shards for _, shards in schedule if shards > MOST_SHARDS), None):
        refuse(f"{option} {most} is too many: a batch can be cut into at most {MOST_SHARDS} shards")
    return schedule


def processes(option: str, value: int) -> int:
    if value > MOST_PROCESSES:
        refuse(
            f"{option} {value} is too many: a worker has at most {MOST_PROCESSES} processes, all on one host; "
            "`orch torchrun` can shard a model over several hosts"
        )
    return from_1(option, value)


def interface_names(option: str, value: str) -> str:
    name = r"(?![0-9.]+(,|$))[A-Za-z0-9_.-]{1,15}"
    if not re.fullmatch(rf"{name}(,{name})*", value):
        refuse(
            f"{option} is {value!r}: give the name of a network interface, such as ib0, and not an address, because "
            "each host has another one; `ip -brief address` lists them"
        )
    return value


def fits_sharding(spec: JobSpec) -> None:
    """Raise a usage error if workers have several processes, and the `--sync` strategy is known not to support that.

    This early check uses a fixed list of strategies, to avoid importing torch. Later, the workers ask the strategy
    itself through its attribute `supports_sharded_models`.
    """
    if spec.sync in UNSHARDED_STRATEGIES and spec.procs_per_worker > 1:
        refuse(
            f"--sync {spec.sync} does not work with --procs-per-worker {spec.procs_per_worker} yet: leave it out, or "
            "run a script that is written for torchrun with `orch torchrun`"
        )


def fits_recutting(spec: JobSpec) -> None:
    """Raise a usage error if `--recut-after` is combined with an option that prevents changing the shard count.

    `--recut-after` splits batches into fewer shards while a worker is missing.
    """
    for option, is_given, why in (
        ("--per-worker-batches", spec.per_worker_batches, "fewer shards would be a smaller global batch"),
        ("--shards V,V@STEP", spec.cuts, "that already sets the shards of every step"),
        ("--procs-per-worker", spec.procs_per_worker > 1, "such a worker cannot recover from a lack of memory yet"),
    ):
        if is_given and spec.recut_after_s is not None:
            refuse(f"--recut-after does not work with {option}, because {why}: leave --recut-after out")


def seed(option: str, value: int) -> int:
    if not 0 <= value < SEED_LIMIT:
        refuse(f"{option} must be between 0 and 2**63 - 1, not {value}")
    return value


def coordinators(option: str, value: int) -> int:
    if value < 1 or value % 2 == 0:
        refuse(
            f"{option} must be an odd number, such as 1 or 3, not {value}: 4 coordinators survive one failure, "
            "just like 3"
        )
    return value


def job_name(option: str, name: str) -> str:
    if not JOB_NAME.fullmatch(name):
        refuse(
            f"{option} {name!r} cannot be a folder's name:"
            " use up to 64 letters, digits, dots, dashes and underscores, and begin with a letter or a digit"
        )
    return name


def script_to_run(script: str | None, *, module: bool, python_path: str = "") -> str:
    """Check that the training script is a readable file, without running it.

    With `module`, check instead that `script` names a module that Python can find.
    `python_path` is the PYTHONPATH that the job sets for its workers, if any.
    """
    if not script:
        refuse("name a module after -m" if module else "name the script to run: orch run [OPTIONS] SCRIPT [ARGS]")
    if module:
        _module_to_run(script, python_path)
        return script
    path = Path(script)
    try:
        if stat.S_ISDIR(path.stat().st_mode):
            refuse(f"the script {script!r} is a folder; name a file, or a package with -m")
    except FileNotFoundError, NotADirectoryError:
        near = _near_file(path)
        refuse(f"there is no script {script!r}" + (f"; did you mean {near!r}?" if near else ""))
    except OSError as error:
        refuse(f"the script {script!r} cannot be read: {error.strerror}")
    if not os.access(path, os.R_OK):
        refuse(f"the script {script!r} cannot be read: permission denied")
    if path.suffix == ".ipynb":
        refuse(
            f"{script!r} is a notebook, not a script: put its training in a function, and call "
            "orch_jobs.launch(function, workers=N) in a cell (docs/guide/python-and-notebooks.md), or convert it with "
            f"`jupyter nbconvert --to script {shlex.quote(script)}`"
        )
    return script


def _module_to_run(module: str, python_path: str) -> None:
    """Raise a usage error if `python -m` would not find `module`.

    The check only looks at files and imports nothing. So it cannot know the contents of a package that changes its
    `__path__` or comes from an import hook. Any module name inside such a package is accepted.
    """
    path: list[str] | None = ["", *map(os.path.abspath, python_path.split(os.pathsep)), *sys.path]
    name = ""
    for part in module.split("."):
        if path is None:
            refuse(f"{name!r} is a module, not a package, so there is no {module!r} in it")
        name = f"{name}.{part}" if name else part
        try:
            spec = PathFinder.find_spec(name, path)
        except KeyError, ModuleNotFoundError:  # a namespace package inside a package that is not imported
            is_package = True
        else:
            if spec is None and name == part and find_spec(part) is not None:
                return
            if spec is None:
                refuse(f"there is no module {name!r} here (-m {module})")
            if _changes_its_path(spec.origin):
                return
            is_package = spec.submodule_search_locations is not None
        path = [str(Path(folder, part)) for folder in path] if is_package else None
    if path is not None and PathFinder.find_spec(f"{module}.__main__", path) is None:
        refuse(f"{module!r} is a package without a __main__.py; name a module in it")


def _changes_its_path(origin: str | None) -> bool:
    if origin is None or not origin.endswith("__init__.py"):
        return False
    try:
        return b"__path__" in Path(origin).read_bytes()
    except OSError:
        return True


def summary_file(option: str, path: Path) -> Path:
    """Return the absolute path of the summary file after checking, before training starts, that it can be written."""
    try:
        if path.is_dir():
            refuse(f"{option} {str(path)!r} is a folder; name a file")
        if not path.parent.is_dir():
            refuse(f"{option} {str(path)!r}: there is no folder {str(path.parent)!r}")
    except OSError as error:
        refuse(f"{option} {str(path)!r} cannot be written: {error.strerror}")
    if not os.access(path.parent, os.W_OK):
        refuse(f"{option} {str(path)!r}: the folder {str(path.parent)!r} cannot be written to")
    return path.absolute()


def sync_options(option: str, texts: Sequence[str]) -> dict[str, str]:
    options = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not key or not equals:
            refuse(f"{option} {text!r} should look like NAME=VALUE")
        options[key] = value
    return options


def page_url(option: str, text: str) -> str:
    """Validate the http(s) URL of a web page, and return it with a trailing slash so that relative links work."""
    try:
        parts = urlsplit(text)
        is_page = parts.scheme in ("http", "https") and bool(parts.hostname) and not parts.query and not parts.fragment
    except ValueError:
        is_page = False
    if not is_page:
        refuse(f"{option} {text} is not a valid page URL: it should look like https://cluster.example/jobs/demo/")
    return text if text.endswith("/") else f"{text}/"


def at_least(option: str, value: int, least: int) -> int:
    if value < least:
        refuse(f"{option} must be at least {least}, not {value}")
    return value


def from_0(option: str, value: int) -> int:
    return at_least(option, value, 0)


def from_1(option: str, value: int) -> int:
    return at_least(option, value, 1)


def interval(option: str, text: str) -> tuple[int, float]:
    """Parse the interval between checkpoints into a pair (steps, seconds).

    If `steps` is 0, the interval is the time in `seconds`. Otherwise it is that number of training steps.
    """
    try:
        return read_interval(text)
    except ValueError as error:
        refuse(f"{option} {text} is not an interval: {error}")


def metric(option: str, text: str) -> str:
    try:
        return str(Metric.of(text))
    except ValueError as error:
        refuse(f"{option} {text}: {error}")


def seconds(option: str, value: float) -> float:
    if not 0 < value < float("inf"):
        refuse(f"{option} must be more than 0 seconds, not {value:g}")
    return value


def seconds_or_0(option: str, value: float) -> float:
    return value and seconds(option, value)


def seconds_or_off(option: str, text: str) -> float:
    """Return a number of seconds, or 0 for "off"."""
    if text == "off":
        return 0.0
    try:
        return seconds(option, float(text))
    except ValueError:
        refuse(f"{option} must be a number of seconds or off, not {text!r}")


def name_or_off(option: str, name: str) -> str:
    """Return a plugin's name, or "" for "off"."""
    return "" if name == "off" else name


def skip_steps(option: str, values: tuple[str, ...]) -> str:
    """Validate the values of ``--skip-steps``, and join them into one comma-separated string."""
    text = ",".join(values)
    try:
        parse_steps(text)
    except ValueError as error:
        refuse(f"{option} is {text!r}: {error}")
    return text


def refuse(sentence: str) -> NoReturn:
    raise click.UsageError(sentence, click.get_current_context(silent=True))


def visible_processes() -> None:
    """Raise a usage error unless /proc shows this PID namespace. orch uses /proc to monitor and kill processes."""
    if not proc.is_ours():
        refuse(
            "/proc is missing here, or shows another container's processes: mount this one's with `mount -t proc proc"
            " /proc` (unshare has --mount-proc for that)"
        )


def default_workers(processes: int = 1, threads: int = 1) -> int:
    """Return the default number of workers for this host, given the number of `processes` per worker.

    Each process gets one GPU. On a host without GPUs, each gets one CPU core, and the number of workers is capped.
    A process with several `threads` gets a core for each.
    """
    if count := gpus():
        return max(1, count // processes)
    return max(1, min(MOST_WORKERS_BY_DEFAULT, int(cgroups.cpus()) // (processes * threads)))


def enough_gpus(processes: int) -> None:
    """Raise a usage error if this host has GPUs, but not one for each process of a worker."""
    if processes > 1 and 0 < (count := gpus()) < processes:
        refuse(too_few_devices(processes, count))


def gpus() -> int:
    """Count the NVIDIA GPUs that this process may use, without importing torch (which takes 1.4 s).

    This counts the accessible device files in /dev, because the list in /proc ignores the limits of a container or a
    Slurm job. On some hosts, the files do not exist until the first CUDA program runs `nvidia-modprobe`. The list in
    /proc is used in that case.
    """
    files = list(DEVICE_FILES.glob("nvidia[0-9]*"))
    if not files and shutil.which("nvidia-modprobe"):
        present = len(list(DRIVER_GPUS.glob("*")))
    else:
        present = sum(os.access(file, os.R_OK | os.W_OK) for file in files)  # this also asks the device cgroup
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is None or not present:
        return present
    # CUDA ignores an invalid entry and all that follow it. One GPU can have several MIG instances.
    names = list(takewhile(VISIBLE_GPU.fullmatch, map(str.strip, visible.split(","))))
    return len(names) if any(name.startswith("MIG-") for name in names) else min(present, len(names))


def _near_file(path: Path) -> str | None:
    try:
        names = [entry.name for entry in path.parent.iterdir() if entry.suffix == ".py"]
    except OSError:
        return None
    near = difflib.get_close_matches(path.name, names, n=1, cutoff=0.7)
    return str(path.with_name(near[0])) if near else None
