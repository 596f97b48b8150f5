"""Tests of `--insecure` mismatches.

They use 0.0.0.0, which reaches this host but is encrypted like a remote address.
"""

import asyncio
from functools import partial
from typing import Any

import grpc
import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_core.network.calls import serve
from orch_runtime.rpc import wire
from orch_runtime.rpc.tls_mismatch import check_tls_mode
from orch_runtime.rpc.v1 import control_pb2_grpc

TOKEN = "0123456789abcdef" * 2


class Coordinator(control_pb2_grpc.CoordinatorServicer):
    def __init__(self) -> None:
        self.called_by: list[dict[str, str]] = []

    async def Inspect(self, _: Any, context: Any) -> None:
        self.called_by.append(dict(context.invocation_metadata()))
        await context.abort(grpc.StatusCode.UNAUTHENTICATED, "")


def checked(theirs: str, ours: str) -> tuple[str, list[dict[str, str]]]:
    """Run `check_tls_mode` with token `ours` against a coordinator with `theirs`; return what each side gets."""

    async def scenario() -> None:
        add = partial(control_pb2_grpc.add_CoordinatorServicer_to_server, coordinator)
        server, port = await serve("0.0.0.0:0", add, theirs)
        try:
            await check_tls_mode([f"0.0.0.0:{port}", "0.0.0.0:1"], TOKEN, ours, "b")
        finally:
            await server.stop(0)

    coordinator = Coordinator()
    try:
        asyncio.run(scenario())
    except ConfigurationError as error:
        return str(error), coordinator.called_by
    return "", coordinator.called_by


@pytest.mark.parametrize("token", ["", TOKEN])
def test_who_was_started_in_the_same_way_calls_nobody(token: str) -> None:
    assert checked(token, token) == ("", [])


@pytest.mark.parametrize(("theirs", "ours", "how"), [("", TOKEN, "with"), (TOKEN, "", "without")])
def test_who_was_started_otherwise_is_refused_and_says_so(theirs: str, ours: str, how: str) -> None:
    sentence, calls = checked(theirs, ours)
    assert f" was started {how} --insecure, and this one " in sentence
    assert [(one[wire.WHO_KEY], one[wire.TOKEN_KEY], wire.MISFIT_KEY in one) for one in calls] == [("b", "", True)]
