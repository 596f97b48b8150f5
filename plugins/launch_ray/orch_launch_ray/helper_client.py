"""The client of the helper process :mod:`orch_launch_ray.helper_process`.

All launchers of a process share one helper per cluster address, because connecting takes seconds.
"""

import functools
import importlib.util
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from typing import Any

from orch_core.contracts.address import split
from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_core.network.hosts import leaves_host

VARIABLE = "RAY_ADDRESS"
HEAD = "ORCH_RAY_HEAD"  # set for agents; the address that the user gave may be valid only on the submitting host
AUTO = "auto"  # Ray finds the cluster of this host
PROBE_S = 5.0
ANSWER_S = 60.0
PATIENCE = {"RAY_gcs_server_request_timeout_seconds": "20"}  # Ray's own timeout, shorter than ANSWER_S
END_S = 5.0


class Driver:
    """A client that calls methods in the Ray helper process, and starts or restarts the process as needed."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._first: dict[str, Mapping[str, Any]] = {"connect": {"address": address}}
        self._process: subprocess.Popen[str] | None = None

    def ask(self, method: str, **arguments: Any) -> Any:
        """Call a method of `Cluster` in the helper process and return its result.

        Raises ConfigurationError if the cluster refuses the call, and Unreachable if it does not answer.
        """
        if self._process is None or self._process.poll() is not None:
            self._start()
        return self._call(method, arguments)

    def neighbour(self) -> str:
        """Return a host of the cluster. The head will do if its address is known, which saves connecting to Ray."""
        if self._address != AUTO and leaves_host(self._address):
            return split(self._address)[0]
        return str(self.ask("neighbour"))

    def begin_with(self, method: str, **arguments: Any) -> Any:
        """Call a method now and return its result, and call it again whenever the helper process is restarted."""
        self._first.pop(method, None)
        result = self.ask(method, **arguments)
        self._first[method] = arguments
        return result

    def close(self) -> None:
        """Stop the helper process by closing its input, and kill it if it does not exit in time."""
        process, self._process = self._process, None
        if process is None:
            return
        try:
            process.communicate(timeout=END_S)
        except subprocess.TimeoutExpired:  # Ray is trying to disconnect from an unresponsive cluster
            process.kill()
            process.communicate()

    def _start(self) -> None:
        self.close()
        _check_reachable(self._address)
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "orch_launch_ray.helper_process"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            env={**os.environ, **PATIENCE},
            start_new_session=True,  # Ctrl-C is for orch
        )
        try:
            for method, arguments in self._first.items():
                self._call(method, arguments)
        except BaseException:
            self.close()
            raise

    def _call(self, method: str, arguments: Mapping[str, Any]) -> Any:
        process = self._process
        assert process is not None
        assert process.stdin is not None
        assert process.stdout is not None
        patience = threading.Timer(ANSWER_S, process.kill)
        patience.start()
        try:
            print(json.dumps([method, arguments]), file=process.stdin, flush=True)
            line = process.stdout.readline()
        except BrokenPipeError:
            line = ""
        finally:
            patience.cancel()
        if not line:
            raise Unreachable("the Ray cluster does not answer")
        outcome, result = json.loads(line)
        if outcome == "refused":
            raise ConfigurationError(result)
        if outcome == "failed":
            raise Unreachable(result)
        return result


@functools.cache
def connected(address: str) -> Driver:
    """Return the shared driver for the Ray cluster at `address`. Raises ConfigurationError if Ray or the cluster is
    missing.
    """
    if importlib.util.find_spec("ray") is None:
        raise ConfigurationError("--on ray needs Ray here, in the cluster's version: pip install ray==VERSION")
    address = os.environ.get(HEAD) or (os.environ.get(VARIABLE) or AUTO if address == AUTO else address)
    _check_reachable(address)
    driver = Driver(address)
    try:
        driver.neighbour()
    except Unreachable as error:
        raise ConfigurationError(f"{error}: look with `ray status` whether it runs") from error
    return driver


def _check_reachable(address: str) -> None:
    """Raise ConfigurationError if nothing listens at `address`. Ray itself would retry for minutes."""
    if address == AUTO:
        return
    try:
        socket.create_connection(split(address), PROBE_S).close()
    except OSError as error:
        raise ConfigurationError(
            f"no Ray cluster answers at {address} ({error}): --on-opt address=HOST:PORT names its head, as in "
            f"`ray start --address`"
        ) from error
