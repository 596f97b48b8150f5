"""Repair of symbolic links, such as `runs/latest`, that each run of a script's set-up points to another place.

A script that numbers its runs picks a new folder on every worker, and links to it. But a framework keeps writing to the
job's folder, so the link would lead to an empty one. If one of the link's targets has the framework's output, the link
gets that target back. Otherwise orch cannot tell which target is meant, and names the link.
"""

import os
from collections.abc import Callable, Collection
from contextlib import suppress

from orch_runtime.local.kept_files import shown
from orch_runtime.worker.outputs.file_events import FileEvent, Operation, located
from orch_runtime.worker.outputs.output_record import OutputRecord, Use, is_within


class SetupLinks:
    """An observer of the links that one worker's set-up makes. `warn` is called for a link that may lead astray."""

    def __init__(self, record: OutputRecord, warn: Callable[[str], None]) -> None:
        self._record = record
        self._warn = warn
        self._output_folders: set[str] = set()

    def declare_folder(self, folder: str) -> None:
        """Record that this worker's framework writes to `folder`, a path without symbolic links."""
        self._output_folders.add(folder)

    def observe(self, event: FileEvent) -> None:
        if event.link_target:
            self._record.add_link(event.path, event.link_target)
        elif event.operation is Operation.RENAME and os.path.islink(event.source):  # the atomic way to replace a link
            with suppress(OSError):
                self._record.add_link(event.path, os.readlink(event.source))

    def repair(self) -> None:
        """Restore or name each link to which the job's set-ups have given several targets."""
        self._record.refresh()
        for link, targets in [*self._record.links.items()]:
            if len(targets) > 1 and Use.WRITTEN not in self._record.use_of(link):  # training may move its own links
                with suppress(OSError):  # the link is gone
                    self._repair(link, os.readlink(link), targets)

    def _repair(self, link: str, present: str, targets: Collection[str]) -> None:
        places = {_place(link, target): target for target in targets}
        if present not in targets or len(places) == 1:
            return
        used = [place for place in places if any(is_within(folder, place) for folder in self._output_folders)]
        if used == [_place(link, present)] or (len(used) == 1 and _redirect(link, places[used[0]])):
            return
        self._warn(
            f"another run of the script's set-up has redirected the link {shown(link)}, so it may not lead to all of "
            f"the job's output"
        )


def _place(link: str, target: str) -> str:
    """Return the absolute path that `target` stands for. It may itself be a link that ends with the job."""
    return located(os.path.join(os.path.dirname(link), target))


def _redirect(link: str, target: str) -> bool:
    """Point `link` to `target` atomically, and return whether that has succeeded."""
    temporary = f"{link}.orch-{os.getpid()}"
    try:
        os.symlink(target, temporary)
        os.replace(temporary, link)
    except OSError:
        return False
    return True
