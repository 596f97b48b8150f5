"""The process entry of :mod:`orch_core.worker.fork_server`.

Imports make no garbage, so the collector rests meanwhile: the first workers start a tenth sooner.
"""

import gc

if __name__ == "__main__":
    gc.disable()
    from orch_core.worker.fork_server import enter

    enter()
