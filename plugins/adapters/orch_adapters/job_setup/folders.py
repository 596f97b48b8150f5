"""Agreement among workers on a framework's output folder and run name, without changing the script's variables.

On a new worker the script may compute a different folder name, for example from the time. The framework is redirected
to the agreed folder, but the script may still write files under the name that it computed. So that name is a symbolic
link to the agreed folder while the job runs. No link is made if the script has created a real folder there.
"""

import os
import sys
from contextlib import ExitStack, suppress
from pathlib import PurePath
from typing import Any

from orch_adapters.job_setup import timestamps
from orch_adapters.job_setup.decisions import SETUP_END, name_here, name_in_run, session_in_setup
from orch_runtime.api.training import AdapterSession, FileEvent, Operation, Run, listening, warn_about_result

_replaced: dict[str, str] = {}  # maps the job's value of a setting to the script's value that it has replaced
_until_training = ExitStack()
_has_warned_of_path = False


def settle(owner: object, *attributes: str) -> None:
    """Make the framework object `owner` use the same output folder and run name on all workers.

    `attributes` names the attributes that hold these settings. They get the values that the job's first main worker
    (its rank 0) chose.
    """
    script_values = {name: value for name in attributes if isinstance(value := vars(owner).get(name), str | PurePath)}
    if not script_values or (session := session_in_setup()) is None:
        return
    label = type(owner).__name__
    texts = {name: _portable(value) for name, value in script_values.items()}
    place = name_here(label)
    proposal = {name: _lasting(session, f"{place} {name}", text) for name, text in texts.items()}
    decided = session.decisions.follow_main(name_in_run(label), proposal)
    for name, value in script_values.items():
        text = decided.get(name, texts[name])
        _warn_if_moved(session, f"{place} {name}", name, text)
        if text == texts[name]:
            continue
        if not any(now in texts[name] for now, _ in timestamps.formatted):
            session.decisions.record(f"{place} {name}", text)  # it differs between processes, so a resume keeps it
        vars(owner)[name] = type(value)(text := text.replace("\0", os.getcwd()))
        _replaced[text] = str(value)
        if session.is_main:
            print(f"orch: {name.strip('_')} stays {text}, although the script now gives {value}", file=sys.stderr)


def claim_folder(folder: Any) -> None:
    """Tell orch that a training framework is about to write its output to `folder`.

    orch then protects the files there from new workers, which run the script from its beginning. If the script had
    chosen another name for the folder, that name becomes a symbolic link to `folder`.
    """
    if not folder or "://" in str(folder) or (session := session_in_setup()) is None:
        return
    session.outputs.declare_folder(str(folder), session.decisions.get(SETUP_END))
    if (script_folder := _replaced.get(str(folder))) is None:
        return
    target = os.path.realpath(folder)
    name = os.path.abspath(script_folder)

    def link(event: FileEvent | None = None) -> None:
        """Create a symbolic link from the folder name that the script chose to the output folder that all workers use.

        If a file operation is given as `event`, act only if it creates the output folder or a folder inside it. The
        link then appears just when the script's folder would have appeared without orch.
        """
        if event is None or (event.operation is Operation.MAKE_FOLDER and f"{event.path}/".startswith(f"{target}/")):
            if session.is_main and timestamps.as_in_first_run(script_folder) == str(
                folder
            ):  # it is no private temporary folder
                with suppress(OSError):
                    os.rmdir(name)
            session.outputs.link_folder(name, target)

    _until_training.callback(link)
    _until_training.enter_context(listening(link))


def warn_of_other_path(run: Run, path: Any, written: str | None) -> None:
    """Warn once if another worker has saved under the name `written` what the main worker's script calls `path`."""
    global _has_warned_of_path
    is_other = written is not None and os.path.realpath(written) != os.path.realpath(path)
    if run.is_main and is_other and not _has_warned_of_path:
        _has_warned_of_path = True
        warn_about_result(
            f"the script names its checkpoints differently on each worker, so {path} was saved as {written}, and "
            f"later ones may be misplaced too: choose names that depend only on the script's arguments and the step"
        )


def end_setup() -> None:
    _until_training.close()


def avoid_own_checkpoint(path: Any) -> None:
    """Restart this worker if the script is about to resume from a checkpoint that this same job has written.

    The worker gets a newer state from orch. If the script also resumed from `path`, it would wrongly skip the batches
    before that checkpoint. After the restart, the job's files are hidden until training begins, so the script does not
    find the checkpoint again.
    """
    session = session_in_setup()
    if not path or session is None or not session.decisions.get(SETUP_END):
        return
    if session.outputs.attempts.is_output(str(path)):
        session.outputs.attempts.retry_setup(f"it would resume from {path}")
    session.outputs.attempts.note_resume(str(path))  # the script names that checkpoint, although it cannot see it


def _lasting(session: AdapterSession, name: str, text: str) -> str:
    """Return the folder name or run name to use in place of `text`, the name that the script has just chosen.

    A name that differs at every start, such as one with a timestamp, is replaced by the job's original name. Any other
    name is returned unchanged, because a difference means that the user has changed it on purpose.
    """
    if not session.is_main:
        return text
    if timestamps.has_time_of_library(text):
        return session.decisions.decide(name, text)
    return session.decisions.get(name) or timestamps.as_in_first_run(text)


def _warn_if_moved(session: AdapterSession, key: str, name: str, text: str) -> None:
    """Warn if the same script with the same arguments has chosen another folder for the setting `name` at a resume.

    The script may number its runs, or the user may have edited a configuration file. orch cannot tell these apart, and
    keeping the old folder could overwrite a finished model that the user wants to keep. So the job moves, and says so.
    """
    if not (session.is_main and name.endswith("_dir")):
        return
    program = session.decisions.program
    first_program, first_text = session.decisions.decide(f"first {key}", [program, text])
    if first_program == program and first_text != text:
        old, new = (path.replace("\0", os.getcwd()) for path in (first_text, text))
        warn_about_result(
            f"the script now gives {name.strip('_')} {new}, so the job's earlier files stay behind in {old}. "
            f"If the script numbers its runs, choose the folder by an argument instead"
        )


def _portable(path: Any) -> str:
    """Return `path` in a form that is valid on hosts with different working directories.

    If the path begins with this process's working directory, that prefix is replaced by a NUL character as a
    placeholder.
    """
    text = str(path)
    working_directory = os.getcwd()
    return f"\0{text[len(working_directory) :]}" if f"{text}/".startswith(f"{working_directory}/") else text
