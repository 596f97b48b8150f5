"""Storage of snapshots of a job's code, with a history of which snapshot has trained which steps.

Each snapshot is called a version, and is named by its SHA-256 digest. The job's folder has these files::

    code/DIGEST.zip       the Python files of one version (see `code_archive`)
    code/DIGEST.*         data that decides which modules a worker may import from outside the snapshot
    code/DIGEST-TIME/     copies of the files read before training (see `setup_files`), and compiler caches
    code/history.jsonl    one entry for each start of the job, and for each code update while it runs

The `code` folder is kept when the job is started again. Only its owner can read it, because script arguments may
contain passwords.
"""

import glob
import hashlib
import os
import re
import subprocess
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.job import CodeVersion, JobSpec
from orch_core.filesystem import write_atomically
from orch_runtime.local import code_archive, own_files, setup_files
from orch_runtime.local.code_archive import CodeArchive
from orch_runtime.mode_traits import traits_of

FOLDER = "code"
HISTORY = "history.jsonl"
GIT_S = 5.0
NAMES_SHOWN = 5


@dataclass(frozen=True, slots=True)
class Program:
    """An entry in a job's history that says with which code, script arguments and settings the job has trained.

    The entry applies from the step number in `code.since` until the next entry.
    """

    started_at: float  # of the run; Unix time, seconds
    code: CodeVersion
    spec: JobSpec
    directory: str  # the working directory


def store(
    job_folder: Path, spec: JobSpec, directory: str, packages: Iterable[str] = ()
) -> tuple[CodeVersion, list[str]]:
    """Save a snapshot of the job's Python files in `job_folder`. Raises ConfigurationError.

    Returns a description of the snapshot and a list of warnings for the user.

    `directory` is the job's working directory. `packages` lists the paths of further packages to include, besides those
    that are found by following the script's imports.
    """
    from orch_runtime.local import own_packages, project_files  # workers import this module, and do not need pathspec

    folder = project_folder(spec, directory)
    script = "" if spec.module else _script_file(spec, directory).name
    package = spec.script.partition(".")[0]
    home = job_folder.parent.resolve()
    excluded = {home, Path(spec.checkpoint_url(str(home))).resolve()}
    files, why = project_files.collect(
        folder, needed=(package, f"{package}.py") if spec.module else (), excluded=excluded
    )
    if script:
        try:
            files[script] = (folder / script).read_bytes()
        except OSError as error:
            raise ConfigurationError(f"the script {folder / script} cannot be read: {error.strerror}") from error
    outside = own_packages.OwnPackages(folder, excluded)
    outside.collect([*files.values(), *[os.fsencode(f"import {package}")] * spec.module], packages)
    digest = save(job_folder, CodeArchive(files | outside.files, script, not why, tuple(outside.paths)).encode())
    version = CodeVersion(digest, _commit(folder), stored_at=time.time())
    with suppress(OSError):  # the workers then try, and report it
        setup_folder(job_folder, version).mkdir(mode=0o700)
    limited = (
        f"only {len(files):,} of the Python files in {folder} are pinned, so an edit of the others reaches new "
        f"workers: {why}; list what the job does not import in {folder / '.gitignore'}"
    )
    return version, [limited] * bool(why) + outside.messages


def save(job_folder: Path, data: bytes) -> str:
    """Write a code archive into a job's folder, and return its SHA-256. Raises ConfigurationError."""
    digest = hashlib.sha256(data).hexdigest()
    path = archive_path(job_folder, digest)
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomically(path, data, mode=0o600)
    except OSError as error:
        raise ConfigurationError(f"the job's code cannot be stored in {path.parent}: {error.strerror}") from error
    return digest


def find_nearby(job_folder: Path, digest: str, submitted: str = "") -> bool:
    """Try to provide the code archive with the SHA-256 `digest` in `job_folder`, and return whether it is there now.

    A job has a folder for each host. If `job_folder` lacks the archive, it is copied from any of the others that this
    host can read. `submitted` is the folder of the host from which the job was started. Raises ConfigurationError.
    """
    whole = Path(submitted) if submitted else job_folder.with_name(job_folder.name.partition("@")[0])
    for folder in chain((job_folder, whole), whole.parent.glob(f"{glob.escape(whole.name.partition('@')[0])}@*")):
        with suppress(OSError):
            if hashlib.sha256(data := archive_path(folder, digest).read_bytes()).hexdigest() == digest:
                return folder == job_folder or bool(save(job_folder, data))
    return False


def note_job_start(job_folder: Path, digest: str, started_at: float) -> None:
    """Write the job's start time to a file beside this host's snapshot of the job's code.

    Workers need that time when the script imports a module that is missing from the snapshot. They may load it from
    this host's disk only if it was there before the job started. Raises ConfigurationError.
    """
    path = archive_path(job_folder, digest).with_suffix(code_archive.JOB_START)
    try:
        write_atomically(path, repr(started_at).encode())
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be written: {error.strerror}") from error


def archive_path(job_folder: Path, digest: str) -> Path:
    """Return the path of the code archive with `digest`. Raises ConfigurationError if that is not a SHA-256."""
    if not re.fullmatch(r"[0-9a-f]{64}", digest):
        raise ConfigurationError(f"{digest[:80]!r} is not the digest of a version of the code")
    return job_folder / FOLDER / f"{digest}.zip"


def setup_folder(job_folder: Path, version: CodeVersion) -> Path:
    """Return the folder for copies of the files that the script reads before training, such as its configuration.

    Each snapshot of the job's code has its own folder, and `version` selects the snapshot. Raises ConfigurationError.
    """
    return archive_path(job_folder, version.digest).with_name(f"{version.digest}-{version.stored_at * 1e6:.0f}")


def edited_setup_files(job_folder: Path, version: CodeVersion) -> list[str]:
    """Check whether the user has edited files that the script reads before training, such as its configuration.

    The files are compared with the copies that orch stored along with the code snapshot `version`. Return a list with
    one message that names the edited files, or an empty list if there are none.
    """
    edited = setup_files.SetupFiles(setup_folder(job_folder, version)).edited()
    return [f"files that the set-up reads have changed, and apply from now on: {listed(edited)}"] if edited else []


def variables(job_folder: Path, version: CodeVersion | None, spec: JobSpec | None = None) -> dict[str, str]:
    """Return the environment variables that tell a worker to run a stored snapshot of the job's code.

    `version` identifies the snapshot. If it is None, the result is empty.
    """
    if version is None:
        return {}
    submitted = [Path(spec.cluster.folder)] if spec and spec.cluster and spec.cluster.folder else []
    nearby = (*submitted, job_folder.with_name(job_folder.name.partition("@")[0]), job_folder)
    folders = tuple(str(setup_folder(folder, version)) for folder in nearby)
    restarts = spec is not None and traits_of(spec.mode).restarts_all
    only_modules = spec is not None and spec.pin != "all"
    orders = setup_files.SetupOrders(folders, version.stored_at, restarts=restarts, only_modules=only_modules)
    return {
        setup_files.VARIABLE: codec.encode(orders).decode(),
        code_archive.VARIABLE: str(archive_path(job_folder, version.digest)),
        code_archive.VERSION_VARIABLE: codec.encode(version).decode(),
    }


def project_folder(spec: JobSpec, directory: str) -> Path:
    """Return the folder whose Python files go into the job's code snapshot. It is first on the script's `sys.path`."""
    return Path(directory).resolve() if spec.module else _script_file(spec, directory).parent


def differences(job_folder: Path, old: str, new: str) -> str:
    """Describe the files in which two code versions differ, or return "" if either is not in `job_folder`."""
    try:
        before, after = (CodeArchive.read(archive_path(job_folder, digest)).files for digest in (old, new))
    except ConfigurationError:
        return ""
    kinds = {
        "changed": {name for name in before.keys() & after.keys() if before[name] != after[name]},
        "added": after.keys() - before.keys(),
        "removed": before.keys() - after.keys(),
    }
    return "; ".join(f"{kind}: {listed(names)}" for kind, names in kinds.items() if names)


def listed(names: Collection[str]) -> str:
    """Format file names for a message, shortening a long list with "and N more"."""
    more = len(names) - NAMES_SHOWN
    return ", ".join(sorted(names)[:NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "")


# ---------------------------------------------------------------- the history


def history(job_folder: Path) -> list[Program]:
    """Return the code version, arguments and settings of each of the job's runs and updates, oldest first."""
    programs = []
    with suppress(FileNotFoundError):
        for line in (job_folder / FOLDER / HISTORY).read_bytes().splitlines():
            with suppress(MalformedMessage):
                programs.append(codec.decode(Program, line))
    return programs


def trained(job_folder: Path, started_at: float, step: int) -> Program | None:
    """Look up the code and settings with which the job computed `step`, or return None if they are unknown.

    Steps count from 0. A job can be started several times, so `started_at` selects one of its runs by start time.
    """
    of_run = (program for program in reversed(history(job_folder)) if program.started_at == started_at)
    return next((program for program in of_run if program.code.since <= step), None)


def record(job_folder: Path, program: Program) -> None:
    """Append `program` to the file that lists which code versions, arguments and settings the job has run with.

    Nothing is added if it equals the last entry. Only the agent that has locked `job_folder` may call this.
    """
    if (programs := history(job_folder))[-1:] != [program]:
        _write_history(job_folder, [*programs, program])


def keep_only(job_folder: Path, programs: Collection[Program], *current: str) -> None:
    """Shorten the history of the job's code to the entries in `programs`, and delete unused code snapshots.

    A snapshot is kept if one of those entries refers to it, or if its digest is in `current`. Raises OSError.
    """
    if len(programs) < len(history(job_folder)):
        _write_history(job_folder, programs)
    needed = {*current, *(program.code.digest for program in programs)}
    needed |= {setup_folder(job_folder, program.code).name for program in programs}
    unneeded = (path for path in (job_folder / FOLDER).iterdir() if path.name != HISTORY and path.stem not in needed)
    own_files.delete(unneeded, own_files.CODE)


def _write_history(job_folder: Path, programs: Iterable[Program]) -> None:
    (job_folder / FOLDER).mkdir(mode=0o700, exist_ok=True)
    write_atomically(
        job_folder / FOLDER / HISTORY, b"".join(codec.encode(program) + b"\n" for program in programs), mode=0o600
    )


def _script_file(spec: JobSpec, directory: str) -> Path:
    path = Path(os.path.normpath(Path(directory, spec.script)))
    if spec.cluster is not None and spec.cluster.code:  # `--send-folder` sends the folder of a link, not of its target
        return path.parent.resolve() / path.name
    return Path(directory, spec.script).resolve()


def _commit(folder: Path) -> str:
    """Return the commit that is checked out in the git repository of `folder`, or "" if there is none."""
    if not any(os.path.exists(path / ".git") for path in (folder, *folder.parents)):
        return ""
    command = ["git", "-C", str(folder), "rev-parse", "--verify", "--quiet", "HEAD"]
    try:
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=GIT_S, check=True)
    except OSError, subprocess.SubprocessError:
        return ""
    return result.stdout.decode(errors="replace").strip()
