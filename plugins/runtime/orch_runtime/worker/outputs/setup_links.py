"""Repair of symbolic links, such as `runs/latest`, that each run of a script's set-up points to another place.

A script that numbers its runs picks a new folder on every worker, and links to it. But a framework keeps writing to the
job's folder, so the link would lead to an empty one. If one of the link's targets has the framework's output, the link
gets that target back. Otherwise it gets the target that the main worker's set-up has chosen.
"""

import os
from collections.abc import Collection
from contextlib import suppress

from orch_core.contracts.ids import MAIN
from orch_runtime.local.output_record import OutputRecord, Use, is_within
from orch_runtime.worker.outputs.file_events import FileEvent, Operation, located


class SetupLinks:
    """An observer of the links that one worker's set-up makes."""

    def __init__(self, record: OutputRecord) -> None:
        self._record = record
        self._chosen: dict[str, str] = {}  # the targets that this set-up has given to links
        self._output_folders: set[str] = set()

    def declare_folder(self, folder: str) -> None:
        """Record that this worker's framework writes to `folder`, a path without symbolic links."""
        self._output_folders.add(folder)

    def observe(self, event: FileEvent) -> None:
        if event.link_target:
            self._add(event.path, event.link_target)
        elif event.operation is Operation.RENAME and os.path.islink(event.source):  # the atomic way to replace a link
            with suppress(OSError):
                self._add(event.path, os.readlink(event.source))

    def _add(self, link: str, target: str) -> None:
        self._record.add_link(link, target)
        self._chosen[link] = target

    def repair(self) -> None:
        """Restore each link to which the job's set-ups have given several targets."""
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
        chosen = self._chosen.get(link, present) if self._record.slot == MAIN else present
        if (target := places[used[0]] if len(used) == 1 else chosen) != present:
            temporary = f"{link}.orch-{os.getpid()}"
            os.symlink(target, temporary)
            os.replace(temporary, link)


def _place(link: str, target: str) -> str:
    """Return the absolute path that `target` stands for. It may itself be a link that ends with the job."""
    return located(os.path.join(os.path.dirname(link), target))
