"""The search for the job that the options of `orch run` ask to resume."""

from dataclasses import replace
from typing import TYPE_CHECKING

from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError, OrchError, PluginError
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_core.extras import install_command
from orch_runtime.agent.folder import CHECKPOINTS, home, newest_first, read_description
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options import run_checks as checks
from orch_runtime.frontend.options.command_line import Split
from orch_runtime.frontend.options.flag_lists import ways_to_resume
from orch_runtime.frontend.options.option_values import OptionValues
from orch_runtime.frontend.options.run_flags import FLAGS
from orch_runtime.frontend.options.shared import location_of
from orch_runtime.local.temporary_places import is_package_cache

if TYPE_CHECKING:
    from orch_runtime.frontend.resume.find_checkpoints import Resumed

LEFT_TO_HOSTS = "the job's hosts search the store instead, without the options that its checkpoints record"
BEGINS_UNNAMED = "a new job begins: with --job NAME, the hosts would search the store for that job"
VISIBLE_HERE = "With --on, --resume-from needs a checkpoint that this host can read, in a shared folder or a bucket"


def requests(given: OptionValues) -> list[str]:
    """Return which of `--resume`, `--resume-from` and `--auto-resume` the user has given."""
    return [name for name in ways_to_resume() if given.by_key.get(FLAGS[name].key)]


def is_on_other_hosts(given: OptionValues) -> bool:
    """Return whether the options resume a job on remote hosts (`--on`) that search for the checkpoints themselves."""
    return bool(given.by_key.get("on") and (given["resume"] or given["auto_resume"]))


def find(given: OptionValues, script: str, args: tuple[str, ...]) -> Resumed | None:
    """Find the job and checkpoints that an option such as `--resume` selects, or return None for a new job.

    A location given with `--checkpoint` is searched too.

    A job on remote hosts (`--on`) can find its checkpoints there, so this host needs them only to learn the job's
    earlier options. For such a job, the result is also None if a local job folder already has those options, or if this
    host cannot read the checkpoints.
    """
    if len(ways := requests(given)) > 1:
        checks.refuse(f"{' and '.join(ways)} exclude each other: give one of them")
    if not ways:
        return None
    if not given["on"]:
        return _search(given, ways[0], script, args)
    if given["resume_from"]:
        try:
            return _search(given, ways[0], script, args)
        except ConfigurationError as error:
            raise ConfigurationError(f"{error}. {VISIBLE_HERE}") from error
    if not given["checkpoint"] or earlier_submission(given["job"], script, args, is_auto=given["auto_resume"]):
        return None
    try:
        return _search(given, ways[0], script, args)
    except OrchError as error:  # only the hosts may be able to read the store; if they cannot, the job fails
        if not given["job"] and given["resume"]:
            raise
        print_notice(f"WARNING: {error}; {LEFT_TO_HOSTS if given['job'] else BEGINS_UNNAMED}")
        return None


def _search(given: OptionValues, way: str, script: str, args: tuple[str, ...]) -> Resumed | None:
    location = checkpoint_location(given["checkpoint"])
    job = given["job"]
    if given["checkpoint"] == "off":
        checks.refuse(f"--checkpoint off with {way}: leave one out, because a resumed job needs a checkpoint")
    if not location:
        raise PluginError(f"{way} needs checkpoints: give --checkpoint, or run {install_command('checkpoint-local')}")
    from orch_runtime.frontend.resume import auto_resume, find_checkpoints, missing_marks

    where = location if given["checkpoint"] else None
    if given["auto_resume"]:
        return auto_resume.find(home(), where, job, script, args, waits=not given["on"])
    missing_marks.write(home(), where, job, script)
    if where is None:
        return find_checkpoints.find(home(), job, script, given["resume_from"])
    return find_checkpoints.find_in(where, job, script, given["resume_from"])


def submitted(given: OptionValues, split: Split) -> JobSpec | None:
    """Return the settings of the earlier remote job (`--on`) that this command resumes, or None if there is none."""
    if not is_on_other_hosts(given):
        return None
    return earlier_submission(given["job"], split.script or "", split.args, is_auto=given["auto_resume"])


def earlier_submission(job: str | None, script: str, args: tuple[str, ...], *, is_auto: bool) -> JobSpec | None:
    """Return the saved settings of the job to resume on remote hosts (`--on`), or None if there is no such job.

    `job` is the job's name. If it is None, the newest remote job that ran `script` is chosen. `is_auto` is true for
    `--auto-resume`, where that job must also have had the script arguments `args`.
    """
    from orch_runtime.frontend.resume.find_checkpoints import is_of

    for path in newest_first(home()):
        if job in (None, path.name) and "@" not in path.name:  # JOB@HOST is an agent's folder
            described = read_description(path)
            if job is not None or (described.on and is_of(path, script, args if is_auto else None)):
                return replace(described.spec, name=JobName(path.name))
    return None


def checkpoint_location(given: str | None) -> str:
    """Resolve the value of `--checkpoint` to a location, or to "" if checkpoints are disabled.

    Without the option, checkpoints go to the job folder if the local checkpoint plugin is installed.
    """
    if given is None:
        return CHECKPOINTS if plugins.installed().has("checkpoint", plugins.LOCAL) else ""
    if is_package_cache(location := "" if given == "off" else location_of(given)):
        checks.refuse(f"Ray will delete {location}: give --checkpoint a shared folder or a bucket, or leave it out")
    return location
