"""Messages that tell the user when a job is resumed with different script arguments or launch settings."""

import re
import shlex
from collections.abc import Sequence
from itertools import chain

from orch_core.contracts.job import JobSpec
from orch_runtime.agent import folder
from orch_runtime.checkpoints import manifests
from orch_runtime.frontend.options.recorded_options import run_of
from orch_runtime.frontend.options.secret_values import HIDDEN, SECRET, hide_secrets
from orch_runtime.frontend.options.wrapped_commands import differences
from orch_runtime.frontend.resume.find_checkpoints import Resumed, last_arguments

_FLAG = re.compile(r"--?[A-Za-z]")


def since(earlier: Resumed | JobSpec, asked: JobSpec) -> str:
    """Return a message if a resumed job's script arguments differ from those of its earlier run, or else "".

    Changed settings of a launch command, such as `accelerate launch`, are reported too. `asked` has the job's new
    settings. `earlier` describes the checkpoint from which it continues, or has a remote job's (`--on`) old settings.
    """
    if isinstance(earlier, JobSpec):
        path = folder.home() / earlier.name
        run = folder.read_description(path)
    elif (found := run_of(earlier, folder.home())) is not None:
        path = folder.home() / earlier.job
        _, run = found
    elif earlier.args in ("", manifests.digest(asked.args)):
        return ""
    else:
        now = _shown(asked.args)
        return f"the script's arguments differ from the checkpoint's, which only the job's folder has; now: {now}"
    changes = describe_arguments(last_arguments(path, run), asked.args), differences(run.spec.wrapper, asked.wrapper)
    return "; ".join(filter(None, changes))


def describe_arguments(before: Sequence[str], now: Sequence[str]) -> str:
    """Return a sentence that names the missing and the new arguments, or "" if there is no difference."""
    if [*before] == [*now]:
        return ""
    old = _grouped(before)
    new = _grouped(now)
    changes = {
        "missing": [group for group in old if group not in new],
        "new": [group for group in new if group not in old],
    }
    changes = changes if any(changes.values()) else {"before": old, "now": new}
    named = "; ".join(f"{label}: {_shown([*chain(*groups)])}" for label, groups in changes.items() if groups)
    return f"the job resumes with other arguments of the script ({named})"


def _grouped(args: Sequence[str]) -> list[list[str]]:
    """Group command-line arguments into lists that each hold a flag and the values that follow it."""
    groups: list[list[str]] = []
    for word in args:
        if groups and _FLAG.match(groups[-1][0]) and not _FLAG.match(word):
            groups[-1].append(word)
        else:
            groups.append([word])
    return groups


def _shown(args: Sequence[str]) -> str:
    """Format a script's arguments for a message in the job's history, hiding values that look like secrets."""
    groups = _grouped(hide_secrets(args))  # orch's own options become the script's if they are typed after its name
    hidden = ([re.split("[=:]", group[0])[0], HIDDEN] if SECRET.search("=".join(group)) else group for group in groups)
    return shlex.join(chain(*hidden)) or "none"
