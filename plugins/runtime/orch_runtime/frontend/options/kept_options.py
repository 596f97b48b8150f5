"""The selection of the options that a resumed job inherits from its earlier run.

The command line and environment variables override inherited options, which in turn override the configuration file.
Messages tell the user which of the earlier options were inherited, replaced or dropped. They do not mention options
that the user has typed again or has removed with `--without`.
"""

import re
import shlex
import subprocess
from collections.abc import Sequence
from typing import assert_never

from orch_core import cgroups, plugins
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import StartOptions
from orch_core.network import links
from orch_runtime.frontend.options import run_checks
from orch_runtime.frontend.options.flag_declaration import DEFAULTS, Flag, Requirement
from orch_runtime.frontend.options.option_layer import OptionLayer
from orch_runtime.frontend.options.option_table import Options, as_words, shown, without
from orch_runtime.frontend.options.recorded_options import RecordedOptions
from orch_runtime.frontend.options.run_flags import FLAGS
from orch_runtime.frontend.options.secret_values import HIDDEN, hide_secrets
from orch_runtime.local import network_interfaces, resource_limits

UNKNOWN = "the job's earlier options are not recorded here, so only those on this command line apply"

PROGRAM = re.compile(r"[\w./-]+(?=\s|$)")  # the first word of a shell command, if it needs no expansion


class KeptOptions(OptionLayer):
    """The options that a resumed job inherits from its earlier run, and the messages that report them to the user.

    Args:
        given: The options set on the command line or by environment variables.
        switched_off: The names of the options that the user has removed with `--without`.
    """

    def __init__(self, given: Options, switched_off: Sequence[str]) -> None:
        super().__init__(given, switched_off)
        self.recorded: RecordedOptions | None = None

    def take_over(self, recorded: RecordedOptions | None, job: str, script: Sequence[str], processes: int) -> None:
        """Decide which options the resumed job named `job` inherits, and store them in `self.options`.

        `recorded` holds the options of the job's earlier run, or is None if they are unknown. `script` is the script's
        name followed by its arguments. `processes` is the number of processes per worker.
        """
        self.recorded = recorded
        if recorded is None:
            self.messages.append(UNKNOWN)
            return
        if "--on" in (*recorded.options, *recorded.missing) and "--on" not in self._given:
            self.messages.append(self._how_to_submit(recorded, job, script))
            return
        self.options = without(recorded.options, self._switched_off)
        if replaced := without(self._override(), ["--checkpoint"]):
            self.messages.append(f"options replaced by new values: {shown(replaced)}")
        self._drop_unsupported_options(recorded, processes)
        self._drop_dependents(recorded.options)
        self._drop_contradicted_counts()
        if missing := [flag for flag in recorded.missing if flag not in (*self._given, *self._switched_off)]:
            self.messages.append(f"not taken over without the job's folder: {', '.join(missing)}")
        if self.options:
            self.messages.insert(0, f"options taken over: {shown(self.options)} (--without NAME leaves one out)")

    def _how_to_submit(self, recorded: RecordedOptions, job: str, script: Sequence[str]) -> str:
        notice = f"job {job} ran with --on, but now runs on this machine, without its earlier options"
        options = dict.fromkeys(recorded.missing, (HIDDEN,)) | recorded.options
        options |= {flag: values for flag, values in self._given.items() if flag == "--checkpoint"}
        words = hide_secrets(as_words(without(options, {"--insecure"} & {*recorded.missing})))
        return (
            f"{notice}; to run it as before: {shlex.join(['orch', 'run', '--resume', '--job', job, *words, *script])}"
        )

    def _drop_unsupported_options(self, recorded: RecordedOptions, processes: int) -> None:
        is_local = "--on" not in self._given
        for flag, values in list(self.options.items()):
            if flag == "--dashboard":
                values = (self.options | self._given).get("--dashboard-plugin", (DEFAULTS.dashboard_plugin,))
            why = misfit(FLAGS[flag], "".join(values), is_local=is_local, processes=processes, start=recorded.start)
            if why:
                effect = ", which may change the weights" * FLAGS[flag].affects_weights
                self._drop([flag], f"it does not fit this machine ({why}); the default applies{effect}")


def misfit(flag: Flag, value: str, *, is_local: bool, processes: int, start: StartOptions | None) -> str:
    """Return why an option inherited from an earlier run cannot work on this machine, or "" if it can.

    Args:
        flag: The option's declaration.
        value: The option's value, if it has one. For `--dashboard`, the name of the plugin.
        is_local: Whether the workers run on this machine.
        processes: The number of processes per worker.
        start: The numbers of GPUs and CPU cores that the earlier run had, or None if they are unknown.
    """
    try:
        match flag.requires:
            case Requirement.PLUGIN:
                if flag.is_switch or value not in ("", "off"):
                    plugins.installed().find(flag.name.removeprefix("--"), value)
            case Requirement.ADDRESS:
                links.listen(value).close()
            case Requirement.INTERFACE:
                if is_local:
                    network_interfaces.choose(value, "this machine")
            case Requirement.PROGRAM:
                if is_local:
                    return _missing_program(value)
            case Requirement.DEVICES:
                if is_local:
                    resource_limits.prepare_host(int(value), int(value), 1, processes)
                    return _too_few_devices(int(value) * processes, start)
            case None:
                pass
            case _:
                assert_never(flag.requires)
    except ConfigurationError as error:
        return str(error)
    except OSError as error:
        return error.strerror or str(error)
    return ""


def _too_few_devices(needed: int, start: StartOptions | None) -> str:
    """Return a message if this machine has too few GPUs for a resumed job's `needed` processes, or else "".

    On a machine without GPUs, CPU cores are counted instead. `start` has the numbers of GPUs and cores on which the job
    ran before. If this machine has at least as many, the result is "", because the job has already managed with them.
    """
    gpus = run_checks.gpus()
    cores = max(1, int(cgroups.cpus()))
    if gpus:
        is_smaller = start is None or not start.gpus or gpus < start.gpus
        return f"it has {gpus} GPU{'s' * (gpus > 1)}" if is_smaller and gpus < needed else ""
    is_smaller = start is not None and (start.gpus > 0 or cores < start.cores)
    return f"it has no GPU and {cores} core{'s' * (cores > 1)}" if is_smaller and cores < needed else ""


def _missing_program(command: str) -> str:
    if (program := PROGRAM.match(command)) is None:
        return ""
    lookup = subprocess.run(["/bin/sh", "-c", 'command -v "$0"', program[0]], capture_output=True, check=False)
    return f"it has no program {program[0]}" if lookup.returncode else ""
