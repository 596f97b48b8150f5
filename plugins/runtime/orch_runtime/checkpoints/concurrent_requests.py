"""A helper that sends many requests to a checkpoint store concurrently, such as one for each file of a checkpoint.

A request to a bucket takes tens of milliseconds. Sending a thousand of them one after another would take longer than
transferring the checkpoint's data.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

AT_ONCE = 16
FEW = 16  # up to this many requests are made in turn, in the calling thread


def for_each[T, R](request: Callable[[T], R], items: Sequence[T], at_once: int = AT_ONCE) -> list[R]:
    """Call `request` on each of `items`, in up to `at_once` threads, and return the results in order.

    If a call raises an error, no further calls are started and that error is raised here.

    The threads are daemons, unlike those of `concurrent.futures`, so a hung store cannot keep a process from exiting.
    """
    if len(items) <= FEW:
        return [request(item) for item in items]
    results: dict[int, R] = {}
    errors: list[BaseException] = []
    indices = iter(range(len(items)))
    lock = threading.Lock()

    def work() -> None:
        while not errors:
            with lock:
                index = next(indices, None)
            if index is None:
                return
            try:
                results[index] = request(items[index])
            except BaseException as error:  # noqa: BLE001 - raised below, in the calling thread
                errors.append(error)

    threads = []
    with suppress(RuntimeError):  # no thread can start while the interpreter exits
        for _ in range(at_once - 1):
            thread = threading.Thread(target=work, name="orch-requests", daemon=True)
            thread.start()
            threads.append(thread)
    work()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    return [results[index] for index in range(len(items))]
