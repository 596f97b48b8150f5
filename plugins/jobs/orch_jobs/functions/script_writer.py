"""The script that `orch run` gets in place of a function: its imports, its pickled values and its source."""

import base64
import json
import os
import secrets
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any, Final

from orch_core.contracts.errors import ConfigurationError
from orch_jobs.functions import live_pickler
from orch_jobs.functions.code_source import DEFINITIONS
from orch_jobs.functions.module_checks import check_modules, shared_objects
from orch_jobs.functions.process_settings import read_settings
from orch_jobs.functions.result_file import SCRIPT_NAME
from orch_jobs.functions.worker_call import VALUES_SUFFIX

INLINE_BYTES = 8 * 10**6  # up to this size the values are in the script, which orch sends to every host
TEMPLATE: Final = '''"""The script that orch_jobs.launch() has written for job {job}. `orch resume` needs it."""
{future}
import sys
import orch_core
{libraries}
sys.path[1:1] = {folders!a}
{project}
from orch_jobs.functions.worker_call import call_and_exit

PICKLED_VALUES = {values!r}
call_and_exit(python={python}, shared={shared})

{definitions}'''


@contextmanager
def written_script(
    function: Callable[..., Any], args: Sequence[object], job_folder: Path, *, sends_folder: bool
) -> Iterator[tuple[str, dict[str, str]]]:
    """Write a script that calls `function`, and yield its path and the environment variables for `orch run`.

    Each call writes new files, so a refused job cannot damage an earlier one. They are removed if the job is refused.
    Raises ConfigurationError.
    """
    token = secrets.token_hex(4)
    # `--send-folder` sends the script's folder, which must then be the user's.
    script = Path.cwd() / f".{token}-{SCRIPT_NAME}" if sends_folder else job_folder / f"function-{token}" / SCRIPT_NAME
    folders = _own_search_path()
    with ExitStack() as on_error:
        for folder in (job_folder, script.parent):
            if not folder.exists():
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                on_error.callback(_remove_if_empty, folder)
        for file in (script, script.with_suffix(VALUES_SUFFIX)):
            file.touch(mode=0o600, exist_ok=False)
            on_error.callback(file.unlink, missing_ok=True)
        _write(script, (function, args, read_settings()), job_folder.name, folders)
        search_path = os.pathsep.join(filter(None, (*folders, os.environ.get("PYTHONPATH"))))
        shown = script.relative_to(Path.cwd()) if script.is_relative_to(Path.cwd()) else script
        yield str(shown), {"PYTHONPATH": search_path} if folders else {}  # with which orch finds the modules to pin
        on_error.pop_all()


def _write(script: Path, call: object, job: str, folders: Sequence[str]) -> None:
    values = script.with_suffix(VALUES_SUFFIX)
    with values.open("wb") as file:
        needs = live_pickler.save(call, file)
    project = check_modules(needs.modules | needs.later_modules)
    inline = None
    if values.stat().st_size <= INLINE_BYTES:
        inline = base64.b64encode(values.read_bytes())
        values.unlink()
    modules = sorted(name for name in needs.modules - {"__main__", "builtins"} if not name.startswith("orch_jobs."))
    own = [name for name in modules if PathFinder.find_spec(name.partition(".")[0], folders)]
    text = TEMPLATE.format(
        job=job,
        future="from __future__ import annotations\n" * needs.has_lazy_annotations,
        libraries="".join(f"import {name}\n" for name in modules if name not in own),  # orch preloads these
        folders=folders,
        project="".join(f"import {name}\n" for name in own),
        python=sys.version_info[:2],
        values=inline,
        shared=[*shared_objects(project, needs.variables)],
        definitions=DEFINITIONS + "".join(f"{statement}\n\n\n" for statement in needs.statements),
    )
    try:
        compile(text, script, "exec", dont_inherit=True)
    except SyntaxError as error:
        raise ConfigurationError(
            f"the definitions do not form a script ({error.msg}): put each one in a statement of its own, in a module "
            "whose name can be imported"
        ) from error
    script.write_text(text, "utf-8")


def _own_search_path() -> list[str]:
    """Return the folders of `sys.path` that a new interpreter lacks, such as the notebook's."""
    command = [sys.executable, "-P", "-c", "import json, sys; print(json.dumps(sys.path))"]
    plain = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    usual = json.loads(subprocess.check_output(command, env=plain).splitlines()[-1])
    return [
        *dict.fromkeys(path for path in map(os.path.abspath, sys.path) if path not in usual and os.path.exists(path))
    ]


def _remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()
