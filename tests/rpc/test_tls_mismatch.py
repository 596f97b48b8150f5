"""Tests of `--insecure` mismatches.

They use 0.0.0.0, which reaches this host but counts as a remote address.
"""

import asyncio

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.coordinator import service
from orch_runtime.rpc.leader_stream import LeaderStream
from orch_runtime.rpc.tls_mismatch import check_tls_mode
from orch_testing.polling import await_until
from tests.support.control import TOKEN, ControlPlane


@pytest.fixture
def warnings(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What the coordinators print."""
    printed = list[str]()
    monkeypatch.setattr(service, "say", printed.append)
    return printed


@pytest.fixture(autouse=True)
def _patient_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orch_runtime.rpc.tls_mismatch.PROBE_S", 60.0)


def check(theirs: str, ours: str, host: str = "0.0.0.0") -> None:
    """Run `check_tls_mode` with the TLS token `ours`, against a coordinator with `theirs` and an absent one."""

    async def scenario() -> None:
        async with ControlPlane(2, host="0.0.0.0", insecure=not theirs) as plane:
            await plane.stop("c0")
            await check_tls_mode([one.replace("0.0.0.0", host) for one in plane.addresses], TOKEN, ours, "b")

    asyncio.run(scenario())


@pytest.mark.parametrize("token", ["", TOKEN])
def test_matching_tls_settings_cause_no_warning(token: str, warnings: list[str]) -> None:
    check(token, token)
    assert warnings == []


@pytest.mark.parametrize(("theirs", "ours", "how"), [("", TOKEN, "with"), (TOKEN, "", "without")])
def test_mismatched_tls_settings_are_reported_by_both_client_and_server(
    theirs: str, ours: str, how: str, warnings: list[str]
) -> None:
    with pytest.raises(ConfigurationError, match=f" was started {how} --insecure, and this one "):
        check(theirs, ours)
    [warning] = warnings
    assert warning.startswith("'b' at ")
    assert f"and this one {how} it" in warning


def test_joining_through_a_loopback_address_is_refused_if_the_coordinator_also_serves_other_hosts() -> None:
    with pytest.raises(ConfigurationError, match="is for other hosts, too"):
        check(TOKEN, TOKEN, "127.0.0.1")


def test_a_client_whose_tls_setting_differs_from_the_coordinators_finds_no_leader(warnings: list[str]) -> None:
    async def scenario() -> None:
        async with ControlPlane(1, host="0.0.0.0") as plane:
            await plane.elect("c0")
            async with LeaderStream(plane.addresses, TOKEN, "b") as misfit:
                await await_until(lambda: bool(warnings))
                async with LeaderStream(plane.addresses, TOKEN, "a", TOKEN) as fitting:
                    await await_until(lambda: fitting.leader is not None)
                assert misfit.leader is None

    asyncio.run(scenario())
