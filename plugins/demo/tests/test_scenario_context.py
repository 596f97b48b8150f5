"""Tests of the messages that a demo prints and keeps for its report."""

from orch_demo.scenario_context import Stage


def test_the_dashboards_address_is_printed_unbroken_and_stays_out_of_the_report(tmp_path, capsys):
    stage, address = Stage(tmp_path), f"http://localhost:8080/?token={'a-' * 100}"
    stage.show_dashboard(address)
    assert address in capsys.readouterr().out
    assert stage.story == []
