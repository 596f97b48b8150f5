"""The parsing of a script's files into values that can be compared between runs."""

import csv
import gzip
import json
import pickle
import re
import types
from collections.abc import Iterator, Mapping
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.torch
import torch

TIME = re.compile(r"\d{8}-\d{6}-\d{6}")
RANK = re.compile(r"(?<=-)rank\d+")
FRAMEWORKS = ("accelerate", "transformers", "lightning")
#: Files of which only the existence is compared. orch seeds the generators for each shard and step.
GENERATOR_STATES = ("rng_state.pth", "random_states_0.pkl")
#: The fields whose values may differ, for each pattern of file names.
VOLATILE = {
    "training_args.bin": ("local_process_index",),  # of the worker that has written the checkpoint
    "trainer_state.json": ("*_runtime", "*_per_second"),
    "*_results.json": ("*_runtime", "*_per_second"),
}


def normal_name(text: str) -> str:
    """Replace the times and ranks in the file names within `text`."""
    return RANK.sub("RANK", TIME.sub("TIME", text))


def read_all(project: Path) -> dict[str, list[Any]]:
    """Return the parsed files below `project` by their normal names. Files that share one are in the order of time."""
    found: dict[str, list[Any]] = {}
    for path in sorted(_files(project)):
        try:
            content = _plain(_parse(path), path.name, project)
        except Exception as error:
            content = f"{path} cannot be read: {error!r}"  # has the run's folder, so it equals nothing
        found.setdefault(normal_name(str(path.relative_to(project))), []).append(content)
    return found


def _files(folder: Path) -> Iterator[Path]:
    for path in folder.iterdir():
        if path.is_symlink() or path.is_file():
            yield path
        elif path.name != "__pycache__":
            if TIME.search(path.name) and any(path.iterdir()):  # so that files in two such folders do not pass as one
                yield path
            yield from _files(path)


def _parse(path: Path) -> Any:
    if path.is_symlink():
        return f"a link to {path.readlink()}"
    if path.is_dir():
        return "a folder"
    match path.suffix:
        case ".pt" | ".pth" | ".bin" | ".ckpt" | ".pkl":
            content = torch.load(path, weights_only=False, pickle_module=_PICKLE)
            return sorted(content) if path.name in GENERATOR_STATES else content
        case ".safetensors":
            return safetensors.torch.load(path.read_bytes())
        case ".npy":
            return np.load(path)
        case ".json":
            return json.loads(path.read_text())
        case ".jsonl":
            return [json.loads(line) for line in path.read_text().splitlines()]
        case ".csv":
            return [[*map(_number, row)] for row in csv.reader(path.read_text().splitlines())]
        case ".py":
            return path.read_text()
    data = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    return [[*map(_number, line.split())] for line in data.decode().splitlines()]


def _number(word: str) -> float | str:
    try:
        return float(word)
    except ValueError:
        return word


def _plain(value: Any, file: str, project: Path) -> Any:
    """Convert `value` to dicts, lists, tensors and scalars, without what depends on the run's time and folder."""
    match value:
        case str():
            return normal_name(value.replace(str(project), "PROJECT"))
        case np.ndarray():
            return torch.tensor(value)
        case _Record():
            return _plain(vars(value), file, project)
        case Mapping():
            return {
                _plain(key, file, project): None if _is_volatile(file, str(key)) else _plain(item, file, project)
                for key, item in value.items()
            }
        case list() | tuple():
            return [_plain(item, file, project) for item in value]
    return value


def _is_volatile(file: str, key: str) -> bool:
    return any(fnmatch(key, one) for pattern, keys in VOLATILE.items() if fnmatch(file, pattern) for one in keys)


class _Record:
    """A stand-in for a framework's pickled object, which spares the test the framework's import."""

    def __init__(self, *arguments: object) -> None:
        self.arguments = arguments


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if module.startswith("orch_"):
            raise pickle.UnpicklingError(f"the file needs {module}.{name}")
        return _Record if module.partition(".")[0] in FRAMEWORKS else super().find_class(module, name)


_PICKLE = types.SimpleNamespace(__name__="pickle", Unpickler=_Unpickler, load=pickle.load)
