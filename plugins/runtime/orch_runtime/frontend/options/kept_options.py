"""The choice of the options that a resumed job takes over from its earlier run.

The command line and the environment come first, then the earlier run, then the configuration file. Every option of that
run is named in a message, unless the user has repeated it or switched it off.
"""

import shlex
from collections.abc import Sequence

from orch_core.contracts.guard import DEFAULT_GUARD
from orch_runtime.frontend.options.machine_fit import misfit
from orch_runtime.frontend.options.observer_options import hide_secrets
from orch_runtime.frontend.options.option_words import KEYED, Options, as_words, shown, without
from orch_runtime.frontend.options.recorded_options import RecordedOptions
from orch_runtime.frontend.options.run_flags import DEFAULTS

DEPENDENTS = {
    "--sync": ("--sync-opt",),
    "--guard": ("--guard-opt",),
    "--observer": ("--observer-opt",),
    "--consensus": ("--consensus-opt",),
    "--dashboard": ("--dashboard-plugin", "--dashboard-port", "--dashboard-host", "--dashboard-url"),
    "--on": ("--on-opt", "--per-host", "--spare-hosts", "--send-folder", "--interface", "--host", "--insecure"),
}
OF_HOSTS = ("--host", "--insecure")  # these depend on the hosts of --on, and not only on its launcher
IMPLIED: Options = {"--sync": (DEFAULTS.sync,), "--guard": (DEFAULT_GUARD,), "--consensus": (DEFAULTS.consensus,)}
ASCENDING = ("--min-workers", "--workers", "--max-workers")
AFFECT_WEIGHTS = ("--sync", "--guard")
UNKNOWN = "the job's earlier options are not recorded here, so only those on this command line apply"


class KeptOptions:
    """The options to put before a resuming command line, and messages about them.

    Args:
        given: The options of the command line and the environment.
        switched_off: The flags that `--without` names.
    """

    def __init__(self, given: Options, switched_off: Sequence[str]) -> None:
        self.options: Options = {}
        self.messages: list[str] = []
        self.recorded: RecordedOptions | None = None
        self.dropped: list[str] = []  # flags that no longer fit
        self._given, self._switched_off = given, switched_off

    def take_over(self, recorded: RecordedOptions | None, job: str, script: Sequence[str], processes: int) -> None:
        """Choose among the `recorded` options of `job`. `script` is the end of the command line."""
        self.recorded = recorded
        if recorded is None:
            self.messages.append(UNKNOWN)
            return
        if "--on" in (*recorded.options, *recorded.missing) and "--on" not in self._given:
            self.messages.append(self._how_to_submit(recorded, job, script))
            return
        self.options = without(recorded.options, self._switched_off)
        if replaced := self._override():
            self.messages.append(f"options replaced by new values: {shown(replaced)}")
        self._drop_misfits(recorded, processes)
        self._drop_dependents(recorded.options)
        self._drop_contradicted_counts()
        if missing := [flag for flag in recorded.missing if flag not in (*self._given, *self._switched_off)]:
            self.messages.append(f"not taken over without the job's folder: {', '.join(missing)}")
        if self.options:
            self.messages.insert(0, f"options taken over: {shown(self.options)} (--without NAME leaves one out)")

    def fill_in(self, offered: Options) -> None:
        """Choose those of the `offered` options that the given ones neither replace nor contradict."""
        self.options = without(offered, self._switched_off)
        self._override()
        self._drop_dependents(offered)
        self._drop_contradicted_counts()

    def _how_to_submit(self, recorded: RecordedOptions, job: str, script: Sequence[str]) -> str:
        here = f"job {job} ran with --on, but now runs on this machine, without its earlier options"
        options = dict.fromkeys(recorded.missing, ("...",)) | recorded.options
        options |= {flag: values for flag, values in self._given.items() if flag == "--checkpoint"}
        words = hide_secrets(as_words(without(options, {"--insecure"} & {*recorded.missing})))
        return f"{here}; to run it as before: {shlex.join(['orch', 'run', '--resume', '--job', job, *words, *script])}"

    def _override(self) -> Options:
        """Remove the options that are given anew, and return them. Those with KEY=VALUE are replaced key by key."""
        replaced: Options = {}
        for flag in [flag for flag in self.options if flag in self._given]:
            old, new = self.options.pop(flag), self._given[flag]
            keys = {value.partition("=")[0] for value in new}
            if kept := tuple(value for value in old if flag in KEYED and value.partition("=")[0] not in keys):
                self.options[flag] = kept
            if flag != "--checkpoint" and (lost := tuple(value for value in old if value not in (*kept, *new))):
                replaced[flag] = lost
        return replaced

    def _drop_misfits(self, recorded: RecordedOptions, processes: int) -> None:
        is_local = "--on" not in self._given
        for flag, values in list(self.options.items()):
            if flag == "--dashboard":
                values = (self.options | self._given).get("--dashboard-plugin", (DEFAULTS.dashboard_plugin,))
            if why := misfit(flag, "".join(values), is_local=is_local, processes=processes, start=recorded.start):
                effect = ", which may change the weights" * (flag in AFFECT_WEIGHTS)
                self._drop([flag], f"it does not fit this machine ({why}); the default applies{effect}")

    def _drop_dependents(self, recorded: Options) -> None:
        before, now = IMPLIED | recorded, IMPLIED | self.options | self._given
        for flag, dependents in DEPENDENTS.items():
            if flag in before and before[flag] != now.get(flag):
                same_launcher = (
                    flag == "--on" and before[flag][0].partition(":")[0] == now.get(flag, ("",))[0].partition(":")[0]
                )
                self._drop(OF_HOSTS if same_launcher else dependents, f"it belongs to {shown({flag: before[flag]})}")

    def _drop_contradicted_counts(self) -> None:
        for at, lower in enumerate(ASCENDING):
            for upper in ASCENDING[at + 1 :]:
                now = self.options | self._given
                is_given = lower in self._given or upper in self._given
                if is_given and lower in now and upper in now and int(now[lower][0]) > int(now[upper][0]):
                    kept, given = (lower, upper) if lower in self.options else (upper, lower)
                    self._drop([kept], f"it contradicts {shown({given: now[given]})}")

    def _drop(self, flags: Sequence[str], why: str) -> None:
        if dropped := {flag: self.options.pop(flag) for flag in flags if flag in self.options}:
            self.dropped += dropped
            self.messages.append(f"{shown(dropped)} is not taken over: {why}")
