"""The program that runs one observer plugin in its own process.

It reads JSON lines from the agent: first the plugin's settings (`Start`), and then the events (`Delivery`).
"""

import os
import signal
import sys
import traceback
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, get_args

from orch_core import plugins
from orch_core.contracts import codec
from orch_core.contracts.errors import OrchError
from orch_core.contracts.job import JobSpec
from orch_core.contracts.observer import JobEvent
from orch_runtime.local import user_signals
from orch_runtime.local.known_secrets import revealed

CLASSES = {event_type.__name__: event_type for event_type in get_args(JobEvent)}


@dataclass(frozen=True, slots=True)
class Start:
    name: str
    options: Mapping[str, str]  # here and not on the command line, which other users can read
    job: JobSpec


@dataclass(frozen=True, slots=True)
class Delivery:
    kind: str  # a key of CLASSES
    event: Any


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: None)  # Slurm and systemd signal all processes, before the last event
    user_signals.ignore()
    with open(os.dup(0), "rb") as lines, open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)  # a program that the observer starts must not consume events
        start = codec.decode(Start, next(lines))
        try:
            observer = plugins.installed().make_observer(start.name, revealed(start.options))
        except OrchError as error:
            sys.exit(str(error))
        for line in lines:
            delivery = codec.decode(Delivery, line)
            try:
                observer.observe(start.job, codec.from_json(CLASSES[delivery.kind], delivery.event))
            except OrchError as error:
                print(error)
            except Exception as error:  # noqa: BLE001 - plugin code
                frame = traceback.extract_tb(error.__traceback__)[-1]
                print(f"{type(error).__name__}: {error} ({frame.filename}:{frame.lineno})")


if __name__ == "__main__":
    main()
