"""The program that repeats one leg: ``python -m orch_replay.probe.main ORDERS_FILE PIPE_DESCRIPTOR``."""

import os
import pickle
import sys
import traceback
from multiprocessing.connection import Connection
from pathlib import Path

from orch_check.api import disable_trackers
from orch_replay.messages import Ended, Orders


def main(orders_file: str, descriptor: str) -> None:
    orders: Orders = pickle.loads(Path(orders_file).read_bytes())
    os.set_inheritable(int(descriptor), False)
    disable_trackers()
    from orch_replay.probe.follower import Follower

    follower = Follower(orders, Connection(int(descriptor), readable=False).send)
    try:
        follower.session.run_script()
    except BaseException as error:  # noqa: BLE001 - whatever the script raises ends here
        traceback.print_exc()
        follower.script_failed(error)
    follower.script_ended()
    follower.end(Ended(f"the script has ended after {follower.session.steps_applied} steps"))


if __name__ == "__main__":
    from orch_replay.probe.main import main as _main  # not from __main__, which will be the script's

    _main(*sys.argv[1:])
