"""The search for batch hooks that need what only one process gives them: the real batch, or their turn between passes.

If a script has such a hook, every worker runs each batch as one process would. The source can only suggest that. A
wrong guess costs speed, and a use that the search misses ends the job: see :mod:`.placeholder`.
"""

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterator
from typing import Any

BATCH_HOOKS = {"on_train_batch_start": 0, "on_train_batch_end": 1}  # the place of the batch among a module's arguments
CALLBACK_ARGUMENTS = 2  # a callback first gets the Trainer and the module


def need_for_whole_batches(trainer: Any, package: str) -> str:
    """Return why the hooks of the Trainer's module and callbacks need whole batches, or "" if they do not.

    `package` is the name of Lightning's top-level package, whose own hooks need none.
    """
    module = trainer.lightning_module
    for owner in (module, *trainer.callbacks):
        for hook, place in BATCH_HOOKS.items():
            method = getattr(owner, hook, None)
            if _is_of(method, package) or (function := _definition(method)) is None:
                continue
            names = [argument.arg for argument in (*function.args.posonlyargs, *function.args.args)]
            batch_at = 1 + place + (0 if owner is module else CALLBACK_ARGUMENTS)
            where = f"{type(owner).__name__}.{hook}()"
            if any(_reads(function, name, hook) for name in names[batch_at : batch_at + 1]):
                return f"{where} uses the batch"
            if trainer.accumulate_grad_batches > 1:
                holders = names[:1] if owner is module else names[CALLBACK_ARGUMENTS : CALLBACK_ARGUMENTS + 1]
                if shared := _written(function, holders, module, package) & _read_by_steps(module, package):
                    return f"{where} sets `{min(shared)}` for training_step() between the batches of a step"
    return ""


def _reads(function: ast.FunctionDef, name: str, hook: str) -> bool:
    """Return whether `function` does more with its argument `name` than to pass it on to another class's `hook`."""
    calls = (node for node in ast.walk(function) if isinstance(node, ast.Call))
    forwarding = (call for call in calls if isinstance(call.func, ast.Attribute) and call.func.attr == hook)
    passed = {node for call in forwarding for node in (*call.args, *(keyword.value for keyword in call.keywords))}
    uses = (node for node in ast.walk(function) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load))
    return any(node.id == name and node not in passed for node in uses)


def _written(function: ast.FunctionDef, holders: list[str], module: Any, package: str) -> set[str]:
    """Return the attributes of `module` to which, or into which, `function` assigns. `holders` are its names there."""
    written = set()
    for reached, names in _with_called_methods(function, holders, module, package):
        targets = (node for node in ast.walk(reached) if isinstance(getattr(node, "ctx", None), ast.Store))
        written |= {attribute for target in targets for attribute in _attributes(target, names)}
    return written


def _read_by_steps(module: Any, package: str) -> set[str]:
    """Return the attributes of `module` that `training_step`, `forward` or the methods that they call mention."""
    entries = filter(None, (_definition(module.training_step), _definition(module.forward)))
    reached = (pair for entry in entries for pair in _with_called_methods(entry, ["self"], module, package))
    return {attribute for function, names in reached for attribute in _attributes(function, names)}


def _with_called_methods(
    function: ast.FunctionDef, holders: list[str], module: Any, package: str
) -> Iterator[tuple[ast.FunctionDef, list[str]]]:
    """Yield `function` and the script's methods of `module` that it reaches, each with its names for the module."""
    pending = [(function, holders)]
    seen: set[str] = set()
    for reached, names in pending:
        yield reached, names
        for attribute in _attributes(reached, names) - seen:
            seen.add(attribute)
            method = getattr(type(module), attribute, None)
            if inspect.isfunction(method) and not _is_of(method, package) and (called := _definition(method)):
                pending.append((called, ["self"]))


def _attributes(node: ast.AST, holders: list[str]) -> set[str]:
    """Return the attributes of the variables `holders` that `node` mentions."""
    mentions = (one for one in ast.walk(node) if isinstance(one, ast.Attribute) and isinstance(one.value, ast.Name))
    return {one.attr for one in mentions if ast.unparse(one.value) in holders}


def _is_of(method: object, package: str) -> bool:
    return str(getattr(method, "__module__", package)).partition(".")[0] in (package, "torch")


def _definition(method: Callable[..., Any] | None) -> ast.FunctionDef | None:
    """Return the syntax tree of `method`, or None if it has no source."""
    try:
        definition = ast.parse(textwrap.dedent(inspect.getsource(method))).body[0]  # type: ignore[arg-type]
    except OSError, SyntaxError, TypeError:
        return None
    return definition if isinstance(definition, ast.FunctionDef) else None
