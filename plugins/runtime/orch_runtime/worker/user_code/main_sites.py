"""A search of the script's source for *sites*: statements that check whether they run in the main process.

An example is ``if accelerator.is_main_process: save()``. Checks that guard only console output are ignored. Code that
has already finished when training begins is ignored too.

The search only selects the statements to watch, and makes training pause while the job has no main worker. What a new
main worker runs again depends on the statements that some worker has seen the script reach.
"""

import ast
import builtins
import functools
import linecache
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from types import CodeType, FrameType
from typing import Any

from orch_runtime.worker.user_code.script_code import is_own_module, script_frames
from orch_runtime.worker.user_code.syntax_trees import parsed, scope_of

#: Attributes whose use the adapters observe.
WATCHED = frozenset(
    [
        "is_main_process",
        "is_local_main_process",
        "process_index",
        "is_world_process_zero",
        "is_local_process_zero",
        "should_save",
        "should_log",
        "is_global_zero",
        "global_rank",
        "accelerator.save",
    ]
)
UNWATCHED = frozenset(
    {"on_main_process", "on_local_main_process", "on_process", "rank_zero_only", "get_tracker", "logger.experiment"}
)
RANKS = frozenset({"local_process_index", "local_rank", "RANK", "LOCAL_RANK"})  # these count only in tests for 0
SAVERS = frozenset({"save_model", "save_metrics"})  # the Trainer's, which are duties only in hooks
SETUP_HOOKS = frozenset(
    ["__init__", "setup", "prepare_data", "on_fit_start", "on_train_start", "on_init_end", "on_train_begin"]
)
END_HOOKS = re.compile(r"on_(train_end|fit_end|test_|predict|exception|sanity)")
CONSOLE = frozenset(
    ["print", "pprint", "info", "debug", "warning", "error", "set_description", "set_postfix", "tqdm", "trange"]
)

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True, eq=False)
class Site:
    """A statement of the script that checks for the main process, such as ``if accelerator.is_main_process:``.

    Attributes:
        name: The file's name in its package, which is the same on all hosts.
        lines: The lines of the check.
        is_watched: Whether the check reads an attribute of the framework, so that the adapters notice when it runs.
        statement: The code with which a replacement worker can rerun it, or None if it cannot run on its own.
        in_training: Whether it certainly belongs to the training loop or to one of its hooks.
        hook_of: If the statement is in a framework hook, the name of the hook's class. Otherwise "".
        decorates: If the check is a decorator, such as `rank_zero_only`, the name of the decorated hook.
        follows_training: Whether it comes after the training loop, in a function that is on the call stack.
        is_traced: Whether it is an `if` that checks the script's own variable or helper. Only line tracing can notice
            when such a check runs.
        identity: The names of the variables from which such an `if` gets the process's rank.
        asked: The attributes, variables and functions through which the check learns of the main process.
    """

    file: str
    name: str
    lines: range
    is_watched: bool
    statement: ast.stmt | None
    in_training: bool
    hook_of: str
    decorates: str = ""
    follows_training: bool = False
    is_traced: bool = False
    identity: frozenset[str] = frozenset()
    asked: frozenset[str] = frozenset()

    def __str__(self) -> str:
        return f"{self.name}:{self.lines.start}"


def find_sites(frame: FrameType | None, methods: Iterable[CodeType] = (), tests: Set[str] = frozenset()) -> list[Site]:
    """Find the checks such as ``if is_main_process:`` that the script may still reach during or after training.

    `frame` is the stack frame in which training begins. `methods` are the code objects of library methods to search in
    addition to the script's files. `tests` are further names that are true only in the main process.
    """
    running = {scope_of(caller.f_code): caller.f_lineno for caller in script_frames(frame)}
    files = own_files()
    sites = list[Site]()
    words = WATCHED | UNWATCHED | RANKS | SAVERS
    helpers = {name for tree in _trees(files, words).values() for name in _helpers(tree)} | tests
    for file, tree in _trees(files, words | helpers).items():
        sites += _sites_in(tree, file, files[file].count("."), running, helpers)
    for code in methods:
        if code.co_filename not in files and (function := scope_of(code)) is not None:
            inner = _sites_in(function, code.co_filename, 2, running, set())
            sites += (replace(site, is_traced=False) for site in inner)
    return sites


def _trees(files: Iterable[str], words: Iterable[str]) -> dict[str, ast.Module]:
    return {file: tree for file in sorted(files) if mentions(file, words) and (tree := parsed(file)) is not None}


def _sites_in(tree: ast.AST, file: str, depth: int, running: Mapping[Any, int], helpers: set[str]) -> Iterator[Site]:
    """Yield the statements in a syntax `tree` that check for rank 0, such as ``if is_main_process:``.

    Of nested checks, only the outermost is yielded. Statements that the script can no longer reach are skipped. To
    identify those, `running` maps each function on the call stack to the line that it is executing.
    """
    aliases = {*_aliases(tree, helpers)}
    short = "/".join(file.split("/")[-1 - depth :])
    covered = range(0)
    for node, outer in statements(tree):
        scope = next((ancestor for ancestor in reversed((*outer, node)) if isinstance(ancestor, Function)), tree)
        line = running.get(scope)
        name = getattr(scope, "name", "")
        if isinstance(scope, Function) and name in helpers and _is_test(scope):
            continue  # its callers are the sites
        in_loop = any(
            line in lines_of(ancestor) for ancestor in outer if line and isinstance(ancestor, ast.For | ast.While)
        )
        is_past = (not name or name in SETUP_HOOKS) if line is None else node.lineno <= line
        is_hook = name.startswith("on_") and not END_HOOKS.match(name)
        asked = _asked(node, aliases, helpers) | (names_in(header(node)) & SAVERS if is_hook else set())
        if not asked or (is_past and not in_loop) or is_output(node) or node.lineno in covered:
            continue
        lines = range(node.lineno, max(node.lineno + 1, *(lines_of(part).stop for part in header(node))))
        owner = next(
            (ancestor.name for ancestor in reversed(outer) if is_hook and isinstance(ancestor, ast.ClassDef)), ""
        )
        site = Site(
            file,
            short,
            lines,
            bool(asked & WATCHED - helpers),
            _standalone_statement(node, outer[-1]),
            in_loop or is_hook,
            owner,
        )
        site = replace(site, follows_training=line is not None and not in_loop, asked=frozenset(asked))
        if owner and isinstance(node, ast.FunctionDef) and node.args.args:
            site = replace(site, is_watched=True, statement=_call_of(node), decorates=name)
        elif isinstance(node, ast.If) and not asked & WATCHED - aliases - helpers:
            is_traced = site.statement is not None
            site = replace(site, is_watched=False, is_traced=is_traced, identity=_holders(node.test, asked))
        if (site.is_watched or site.is_traced) and site.statement is not None:
            covered = lines_of(node if site.decorates else site.statement)
        yield site


def _holders(test: ast.expr, names: set[str]) -> frozenset[str]:
    """Return the variables through which the condition `test` reads any of `names`.

    For example, with the name "rank", the expressions `args.rank` and `args["rank"]` give "args", and `rank` gives
    "rank".
    """
    variables = set()
    for part in ast.walk(test):
        match part:
            case ast.Subscript(_, key) | ast.Call(_, [ast.Constant() as key, *_]):
                name = name_of(key)
            case _:
                name = name_of(part)
        root = part
        while isinstance(root, ast.Attribute | ast.Subscript | ast.Call):
            root = root.func if isinstance(root, ast.Call) else root.value
        if name in names and isinstance(root, ast.Name):
            variables.add(root.id)
    return frozenset(variables)


def _call_of(method: ast.FunctionDef) -> ast.stmt:
    """Build the syntax tree of a call of `method`. For ``def save(self, path)``, this is ``self.save(path)``."""
    given = method.args
    first, *others = (parameter.arg for parameter in (*given.posonlyargs, *given.args))
    others += [f"*{given.vararg.arg}"] if given.vararg else []
    others += [f"{parameter.arg}={parameter.arg}" for parameter in given.kwonlyargs] + (
        [f"**{given.kwarg.arg}"] if given.kwarg else []
    )
    return ast.parse(f"{first}.{method.name}({', '.join(others)})").body[0]


def own_files() -> dict[str, str]:
    """Return the files of the script's own modules, each with its module's name."""
    own = filter(is_own_module, {*sys.modules} - {"sitecustomize", "usercustomize", "__mp_main__"})
    return {getattr(sys.modules[module], "__file__", None) or "": module for module in sorted(own)}


def mentions(file: str, words: Iterable[str]) -> bool:
    """Return whether the source `file` contains any of `words`.

    Callers use this to skip irrelevant files, because parsing all files of a large project is slow.
    """
    text = "".join(linecache.getlines(file))
    return any(word in text for word in words)


def statements(node: ast.AST, outer: tuple[ast.AST, ...] = ()) -> Iterator[tuple[ast.stmt, tuple[ast.AST, ...]]]:
    """Yield a (statement, ancestors) pair for each statement in the syntax tree `node`.

    The ancestors are the nodes that enclose the statement, outermost first.
    """
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child, (*outer, node)
        if not isinstance(child, ast.expr):
            yield from statements(child, (*outer, node))


def header(node: ast.stmt) -> list[ast.expr]:
    """Return the expressions that belong directly to a statement, and not to its body.

    For an `if` statement, for example, this is the condition.
    """
    children = (
        child.context_expr if isinstance(child, ast.withitem) else child for child in ast.iter_child_nodes(node)
    )
    return [child for child in children if isinstance(child, ast.expr)]


def lines_of(node: ast.stmt | ast.expr) -> range:
    return range(node.lineno, (node.end_lineno or node.lineno) + 1)


def names_in(nodes: Sequence[ast.AST]) -> set[str]:
    """Return the variables, attributes and strings in `nodes`."""
    return {name_of(inner) for node in nodes for inner in ast.walk(node)} - {""}


def name_of(node: ast.AST) -> str:
    match node:
        case ast.Attribute(owner, "save") if name_of(owner) == "accelerator":
            return "accelerator.save"
        case ast.Attribute(owner, "rank") if name_of(owner) == "rank_zero_only":
            return "RANK"
        case ast.Attribute(owner, "experiment") if name_of(owner) == "logger":
            return "logger.experiment"
        case ast.Name(name) | ast.Attribute(_, name) | ast.Constant(str(name)):
            return name
    return ""


@functools.cache
def only_prints(file: str, line: int) -> bool:
    """Return whether a line of the source `file` begins a statement that only writes to the console."""
    nodes = (node for node, _ in statements(parsed(file) or ast.Pass()))
    owners = [node for node in nodes if any(line in lines_of(part) for part in header(node))]
    return bool(owners) and all(map(is_output, owners))


def is_output(node: ast.stmt) -> bool:
    """Return whether a statement does no more than write to the console or handle a progress bar."""
    match node:
        case ast.Raise() | ast.Pass():
            return True
        case ast.If(_, body, otherwise):
            return all(map(is_output, [*body, *otherwise]))
        case ast.Expr(ast.Call() as call) | ast.Assign(_, ast.Call() as call) | ast.For(_, ast.Call() as call):
            is_bar = re.search(r"bar\.(update|close)$", ast.unparse(call.func)) is not None
            inner = (
                descendant.func
                for part in call.args
                for descendant in ast.walk(part)
                if isinstance(descendant, ast.Call)
            )
            has_effects = any(isinstance(callee, ast.Name) and not hasattr(builtins, callee.id) for callee in inner)
            has_effects |= any(keyword.arg == "file" for keyword in call.keywords)
            return (is_bar or name_of(call.func) in CONSOLE) and not has_effects
    return False


def _asked(node: ast.stmt, aliases: Set[str] = frozenset(), helpers: Set[str] = frozenset()) -> set[str]:
    if isinstance(node, ast.Assign | ast.Return) and names_in(header(node)) & {"world_size", "num_processes"}:
        return set()  # see `world_size`
    names = names_in(header(node)) - (set() if isinstance(node, Function | ast.If | ast.Expr) else {"rank_zero_only"})
    tests_rank = names & RANKS and re.search(
        r"([=!<]=|>|in) [^<>=]{0,6}0|not ", ", ".join(map(ast.unparse, header(node)))
    )
    ranks = RANKS if tests_rank else set()
    stored = aliases if isinstance(node, ast.If) else set()
    return names & (WATCHED | UNWATCHED | ranks | stored | helpers)


def _helpers(tree: ast.AST) -> Iterator[str]:
    """Yield the names of the functions in a syntax `tree` that merely return whether the process is rank 0.

    Properties are included. An example is ``def is_main(): return rank == 0``.
    """
    return (node.name for node, _ in statements(tree) if isinstance(node, Function) and _is_test(node))


def _is_test(function: Function) -> bool:
    """Return whether `function` merely checks for rank 0, like ``def is_main(): return rank == 0``."""
    match [node for node in function.body if not isinstance(getattr(node, "value", None), ast.Constant)]:
        case [*earlier, ast.Return(value) as last] if value and all(
            isinstance(statement, ast.Assign) for statement in earlier
        ):
            is_answer = isinstance(value, ast.Compare | ast.BoolOp | ast.UnaryOp | ast.Attribute)
            names_rank = bool(names_in(earlier) & RANKS) and isinstance(value, ast.Compare)
            return is_answer and (function.name in WATCHED or names_rank or bool(_asked(last) - UNWATCHED))
    return False


def _aliases(tree: ast.AST, helpers: Set[str]) -> Iterator[str]:
    """Yield the names of the variables that reveal whether the script runs in the main process.

    Such a variable stores a rank, or the result of a check like `is_main_process`. It may also be a variable, such as a
    log writer, that is set in the main process and is None elsewhere.
    """
    assignments = [(node, outer) for node, outer in statements(tree) if isinstance(node, ast.Assign)]
    empty = {name_of(target) for node, _ in assignments if ast.unparse(node.value) == "None" for target in node.targets}
    for node, outer in assignments:
        targets = {name_of(element) for target in node.targets for element in getattr(target, "elts", [target])}
        if (
            (_asked(node, helpers=helpers) or (names_in([node.value]) & RANKS and "rank" in targets))
            and not is_output(node)
            and not _only_passes_rank(node.value, helpers)
        ):
            yield from targets
        elif any(isinstance(ancestor, ast.If) and _asked(ancestor, helpers=helpers) for ancestor in outer):
            yield from targets & empty


def _only_passes_rank(value: ast.expr, helpers: Set[str]) -> bool:
    """Return whether an expression that mentions the rank merely passes it to a function, like ``build(x, rank)``.

    The result of such a call is not treated as a rank. In contrast, ``int(rank)`` is still a rank.
    """
    if not isinstance(value, ast.Call):
        return False
    answering = {"int", "bool", "get", "getenv", *UNWATCHED, *WATCHED, *helpers}
    return bool(value.keywords) or not names_in([value.func]) & answering


def _standalone_statement(node: ast.stmt, parent: ast.AST) -> ast.stmt | None:
    """Return `node` as a statement that can be executed outside its function, or None if that is impossible.

    For example, ``if rank != 0: return`` becomes ``if rank != 0: pass``, with the rest of the function as its `else`.
    """
    match node:
        case ast.If(test, [ast.Return()], []) if isinstance(parent, Function) and node is not parent.body[-1]:
            guard = ast.If(test, [ast.Pass()], parent.body[parent.body.index(node) + 1 :])
            node = ast.fix_missing_locations(ast.copy_location(guard, node))
            node.end_lineno = parent.end_lineno
    if not isinstance(node, ast.If | ast.Expr):
        return None
    try:
        compile(ast.Module([node], []), "", "exec")
    except SyntaxError:  # it returns, or leaves a loop
        return None
    return node
