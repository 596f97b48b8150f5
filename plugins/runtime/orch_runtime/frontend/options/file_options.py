"""The choice of the options that a job takes from its configuration file, which ranks below all other sources.

The file may have changed since a job began. A resumed job therefore keeps not only its options but also its defaults:
the file adds only what can neither change the weights nor delete checkpoints, and does not move the search for the
checkpoints of the job that it names.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from orch_core.contracts.job import JobFile
from orch_runtime.agent import folder
from orch_runtime.frontend.options.config_file import Table
from orch_runtime.frontend.options.kept_options import DEPENDENTS, KeptOptions
from orch_runtime.frontend.options.option_words import KEYED, Options, shown, without
from orch_runtime.frontend.options.recorded_options import RecordedOptions
from orch_runtime.frontend.options.shared import location_of
from orch_runtime.frontend.resume.find_checkpoints import is_of

SELECTORS = ("--job", "--auto-resume", "--checkpoint", "--on")  # these decide which job is resumed
ADDED_TO_RESUMED = (
    "--summary", "--detach", "--workers", "--min-workers", "--max-workers", "--deal", "--transport", "--overlap",
    "--checkpoint-every", "--keep-best", "--max-restarts", "--step-timeout",
    "--health-check", "--grace", "--coordinators", "--spare-hosts", "--telemetry", "--notify", "--stall-after",
    "--observer", "--observer-opt", "--dashboard", *DEPENDENTS["--dashboard"],
)  # fmt: skip


class FileOptions:
    """The options of a file's `tables`, and messages about them.

    Args:
        tables: `[run]` and the profile, if there are any.
        given: The options of the command line and the environment.
        switched_off: The flags that `--without` names.
    """

    def __init__(self, tables: Sequence[Table], given: Options, switched_off: Sequence[str]) -> None:
        self.messages: list[str] = []
        self._origin, self._given = tables[-1].origin if tables else "", given
        self._options: Options = {}
        for table in tables:
            lower = self._below(table.options, table.switched_off)
            self._options = lower | {flag: lower.get(flag, ()) + values for flag, values in table.options.items()}
        resumes = "--resume" in given or "--resume-from" in given
        self._options = self._below({}, [*switched_off, *["--auto-resume"] * resumes])

    def searches(self, script: str, args: tuple[str, ...]) -> list[Options]:
        """Return the `SELECTORS` to try in turn: as the folder of an earlier job has them, and as the file has."""
        own = {flag: values for flag, values in without(self._options, self._given).items() if flag in SELECTORS}
        if not own or (job := _earlier_job(own | self._given, script, args)) is None:
            return [own]
        kept = without(own, ["--on"]) | ({"--on": (job.on,)} if job.on and "--on" in own else {})
        location = "".join(own.get("--checkpoint", ["off"]))
        if location == "off" or location_of(location) != job.spec.checkpoint:
            kept.pop("--checkpoint", None)
        return [own] if kept == own else [kept, own]

    def choose(self, selectors: Options, kept: KeptOptions, *, is_resumed: bool) -> Options:
        """Return the options that apply beside the `selectors` and those that a resumed job has `kept`."""
        higher = kept.options | selectors
        higher |= {flag: higher.get(flag, ()) + values for flag, values in self._given.items()}
        refused = self._refused(selectors, kept.recorded or RecordedOptions({})) if is_resumed else {}
        self._options = without(self._options, [*refused, *kept.dropped])
        chosen = without(self._below(higher, ()), SELECTORS)
        for flag in ("--on", "--dashboard"):  # their options may stand in the file for the jobs that use them
            chosen = chosen if flag in chosen | higher else without(chosen, DEPENDENTS[flag])
        if self._origin:
            self.messages.insert(
                0, f"options from {self._origin}: {shown(without(selectors, refused) | chosen) or 'none'}"
            )
        if named := without(refused, self._given.keys() - KEYED):
            self.messages.append(
                f"a resumed job keeps its own settings, so these of {self._origin} apply only as flags: {shown(named)}"
            )
        return selectors | chosen

    def _refused(self, selectors: Options, recorded: RecordedOptions) -> Options:
        before, may_add = recorded.options | selectors, {*ADDED_TO_RESUMED, *recorded.missing} - {"--keep-last"}
        if "--recut-after" in before:  # the number of workers then decides that of the shards
            may_add.discard("--workers")
        flags = {
            flag
            for flag, values in self._options.items()
            if not ({*values} <= {*before[flag]} if flag in before else flag in may_add)
        }
        flags |= {dependent for flag in flags for dependent in DEPENDENTS.get(flag, ())}
        return {flag: values for flag, values in self._options.items() if flag in flags}

    def _below(self, higher: Options, switched_off: Sequence[str]) -> Options:
        lower = KeptOptions(higher, switched_off)
        lower.fill_in(self._options)
        self.messages += [f"{self._origin}: {message}" for message in lower.messages]
        return lower.options


def with_selectors(params: Mapping[str, Any], selectors: Options) -> dict[str, Any]:
    """Return click's parameters as if the `selectors` had been typed."""
    return {**params, **{flag[2:].replace("-", "_"): "".join(values) or True for flag, values in selectors.items()}}


def _earlier_job(options: Options, script: str, args: tuple[str, ...]) -> JobFile | None:
    """Return the newest job with a folder here that `options` may resume."""
    if options.keys() & {"--resume", "--resume-from", "--auto-resume"}:
        name, same_args = "".join(options.get("--job", ())), args if "--auto-resume" in options else None
        for path in folder.newest_first(folder.home()):
            if path.name == name or (not name and "@" not in path.name and is_of(path, script, same_args)):
                return folder.read_description(path)
    return None
