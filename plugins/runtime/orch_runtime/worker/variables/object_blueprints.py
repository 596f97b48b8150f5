"""Blueprints of the objects that a script creates during training, such as a second optimizer or a copy of its model.

A new worker has not run the code that made such an object. It builds an empty one from a blueprint, and then fills it
like any other. A blueprint is plain data, and building imports nothing and calls no constructor of the script. So
unlike a pickle, a checkpoint cannot run code of its choice.
"""

import argparse
import copy
import datetime
import functools
import random
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from enum import Enum
from pathlib import PosixPath
from types import FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from orch_runtime.worker.devices.accelerator import present
from orch_runtime.worker.user_code.script_code import is_own_module
from orch_runtime.worker.variables.variable_holders import own_slots
from orch_runtime.worker.variables.variable_table import SCALARS

type Blueprint = tuple[Any, ...]  # a tag, and what that kind of object needs

_VALUES = (Tensor, np.ndarray, np.generic, torch.dtype, torch.device, torch.Size)
_CONTAINERS = (list, tuple, set, frozenset, deque, dict, OrderedDict, Counter, defaultdict)
_FACTORIES = (*_CONTAINERS, int, float)  # of a defaultdict
_MADE_FROM_ARGUMENTS = (datetime.datetime, datetime.date, datetime.timedelta, datetime.timezone, PosixPath)
_GENERATORS: dict[type, Callable[[], Any]] = {
    random.Random: random.Random,
    np.random.RandomState: np.random.RandomState,
    np.random.Generator: np.random.default_rng,
    torch.Generator: torch.Generator,
}
_TRAINED = (nn.Module, Optimizer, LRScheduler)
_HARMLESS_MODULES = ("torch.nn.functional", "torchmetrics.utilities.data")


class NoBlueprint(Exception):
    """Raised for an object that cannot be described, or that this worker cannot build."""


def describe(root: Any, reference_to: Callable[[Any], Any]) -> Blueprint:
    """Return the blueprint of `root`, without the values of its weights and of an optimizer's state.

    `reference_to` returns a reference for an object that the receiver has already, and None for any other.
    """
    numbers: dict[int, tuple[int, Any]] = {}  # with the object, which keeps its id in use

    def of(value: Any, *, is_weight: bool = False) -> Blueprint:
        kind = type(value)
        if kind in SCALARS:
            return "value", value
        if value is not root and (reference := reference_to(value)) is not None:
            return "reference", reference
        if id(value) in numbers:
            return "again", numbers[id(value)][0]
        if isinstance(value, type | FunctionType):
            return "name", _name_of(value)
        if isinstance(value, Enum):
            return "member", _name_of(kind), value.name
        if kind in _MADE_FROM_ARGUMENTS:
            return "call", _name_of(kind), [*map(of, value.__reduce__()[1])]
        if kind in _GENERATORS:
            return "generator", _name_of(kind)
        if isinstance(value, _VALUES) and not (is_weight or kind is nn.Parameter):
            return "value", value
        if isinstance(value, tuple | frozenset):
            return "tuple", _name_of(kind), [*map(of, value)]
        number = len(numbers)
        numbers[id(value)] = number, value
        if kind in (Tensor, nn.Parameter):
            return (
                "weight",
                number,
                [*value.shape],
                value.dtype,
                value.is_cpu,
                kind is nn.Parameter,
                value.requires_grad,
            )
        if kind in _CONTAINERS:
            option = of(getattr(value, "default_factory", getattr(value, "maxlen", None)))
            items = [(of(key), of(item)) for key, item in value.items()] if isinstance(value, dict) else map(of, value)
            return "container", number, _name_of(kind), option, [*items]
        return "object", number, _name_of(kind), attributes_of(value)

    def attributes_of(owner: Any) -> dict[str, Blueprint]:
        attributes = {name: getattr(owner, name) for name in own_slots(owner.__class__) if hasattr(owner, name)}
        attributes |= getattr(owner, "__dict__", {})
        if isinstance(owner, Optimizer):  # a scheduler wraps `step` in an attribute
            attributes = {name: item for name, item in attributes.items() if not callable(item)}
            attributes["state"] = defaultdict(dict)
        for buffer in filter(lambda buffer: buffer is not None, attributes.get("_buffers", {}).values()):
            weights.append(of(buffer, is_weight=True))
        return {name: of(item) for name, item in attributes.items()}

    weights: list[Blueprint] = []  # buffers, which the attributes then refer to
    blueprint = of(root)
    return blueprint, weights


def build(plan: Blueprint, resolve: Callable[[Any], Any]) -> Any:
    """Return a new object for a result of :func:`describe`. `resolve` returns the object behind a reference."""
    built: dict[int, Any] = {}

    def of(blueprint: Blueprint) -> Any:
        match blueprint:
            case "value", value:
                return copy.deepcopy(value)
            case "reference", reference:
                return resolve(reference)
            case "again", number if number in built:
                return built[number]
            case "name", name:
                return _named(name)
            case "member", name, member:
                return _named(name)[member]
            case "call", name, arguments if _named(name) in _MADE_FROM_ARGUMENTS:
                return _named(name)(*map(of, arguments))
            case "generator", name:
                return _GENERATORS[_named(name)]()
            case "tuple", name, items:
                return (frozenset if _named(name) is frozenset else tuple).__new__(_named(name), map(of, items))
            case "weight", number, shape, dtype, is_cpu, is_parameter, requires_grad:
                zeros = torch.zeros(shape, dtype=dtype, device="cpu" if is_cpu else present())
                return built.setdefault(number, nn.Parameter(zeros, requires_grad) if is_parameter else zeros)
            case "container", number, name, option, items if _named(name) in _CONTAINERS:
                return container_of(built.setdefault(number, _empty(_named(name), of(option))), items)
            case "object", number, name, attributes:
                return object_of(built.setdefault(number, _named(name).__new__(_named(name))), attributes)
        raise NoBlueprint

    def container_of(container: Any, items: list[Any]) -> Any:
        if isinstance(container, dict):
            for key, item in items:
                container[of(key)] = of(item)
        else:
            (container.update if isinstance(container, set) else container.extend)(map(of, items))
        return container

    def object_of(owner: Any, attributes: dict[str, Blueprint]) -> Any:
        for name, attribute in attributes.items():
            object.__setattr__(owner, name, of(attribute))
        return owner

    blueprint, weights = plan
    for weight in weights:
        of(weight)
    return of(blueprint)


def is_trained(value: Any) -> bool:
    """Return whether `value` is a model, an optimizer or a scheduler, whose loss certainly changes a result."""
    return isinstance(value, _TRAINED)


def _empty(kind: Any, option: Any) -> Any:
    return deque(maxlen=option) if kind is deque else defaultdict(option) if kind is defaultdict else kind()


def _name_of(definition: Any) -> tuple[str, str]:
    name = definition.__module__, definition.__qualname__
    if _named(name) is not definition:
        raise NoBlueprint
    return name


def _named(name: tuple[str, str]) -> Any:
    """Return the class or function with this module and name, if it is loaded and blueprints may refer to it."""
    module, qualified = name
    found: Any = functools.reduce(
        lambda owner, part: getattr(owner, part, None), qualified.split("."), sys.modules.get(module)
    )
    if not isinstance(found, type | FunctionType) or found.__module__ != module:
        raise NoBlueprint
    is_known = found in (*_FACTORIES, *_MADE_FROM_ARGUMENTS, *_GENERATORS, SimpleNamespace, argparse.Namespace)
    is_for_training = isinstance(found, type) and issubclass(found, _TRAINED)
    if not (is_known or is_for_training or is_own_module(module) or module in _HARMLESS_MODULES):
        raise NoBlueprint
    return found
