"""Tests of parsing the standard OTEL_* variables, and of the errors for invalid values."""

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_telemetry_otlp.settings import ENDLESS_S, SIGNALS, forget_empty, read_settings

OTLP = "OTEL_EXPORTER_OTLP_"


def each(settings, fact):
    return {signal: getattr(target, fact) for signal, target in settings.targets.items()}


def test_without_any_variable_everything_goes_by_grpc_every_half_second():
    settings = read_settings({})
    assert each(settings, "protocol") == dict.fromkeys(SIGNALS, "grpc")
    assert settings.intervals_s == dict.fromkeys(SIGNALS, 1.0)
    assert each(settings, "timeout_s") == dict.fromkeys(SIGNALS, 2.0)
    assert each(settings, "insecure") == dict.fromkeys(SIGNALS, True)


def test_a_signals_own_protocol_wins():
    told = {"OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf", "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "grpc"}
    assert each(read_settings(told), "protocol") == {
        "metrics": "http/protobuf",
        "traces": "grpc",
        "logs": "http/protobuf",
    }


def test_a_signal_or_everything_can_be_switched_off():
    assert set(read_settings({"OTEL_TRACES_EXPORTER": "none"}).targets) == {"metrics", "logs"}
    assert read_settings({"OTEL_SDK_DISABLED": "true"}) is None
    assert read_settings({f"OTEL_{signal.upper()}_EXPORTER": "none" for signal in SIGNALS}) is None


def test_intervals_queues_and_batches_are_the_users():
    settings = read_settings(
        {
            "OTEL_METRIC_EXPORT_INTERVAL": "60000",
            "OTEL_BSP_SCHEDULE_DELAY": "5000",
            "OTEL_BLRP_SCHEDULE_DELAY": "1000",
            "OTEL_BSP_MAX_QUEUE_SIZE": "16",
            "OTEL_BLRP_MAX_QUEUE_SIZE": "17",
            "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "8",
            "OTEL_BLRP_MAX_EXPORT_BATCH_SIZE": "9",
        },
    )
    assert settings.intervals_s == {"metrics": 60.0, "traces": 5.0, "logs": 1.0}
    assert (settings.spans_waiting, settings.events_waiting) == (16, 17)
    assert (settings.span_batch, settings.event_batch) == (8, 9)


def test_a_timeout_is_in_milliseconds_and_0_is_none():
    """Specification, "Timeout": "the value `12000` indicates 12000 milliseconds"; 0 is "indefinite"."""
    told = {f"{OTLP}TIMEOUT": "12000", f"{OTLP}TRACES_TIMEOUT": "0", f"{OTLP}LOGS_TIMEOUT": ""}
    assert each(read_settings(told), "timeout_s") == {"metrics": 12.0, "traces": ENDLESS_S, "logs": 12.0}


def test_an_empty_variable_is_not_set():
    """Specification, "Parsing empty value": "the same way as when the variable is unset"."""
    names = ["ENDPOINT", "PROTOCOL", "TIMEOUT", "COMPRESSION", "INSECURE", "CERTIFICATE"]
    told = {f"{OTLP}{signal}{name}": " " for name in names for signal in ("", "METRICS_")}
    told |= {"OTEL_METRICS_EXPORTER": "", "OTEL_SDK_DISABLED": "", "OTEL_BSP_SCHEDULE_DELAY": ""}
    assert read_settings(told) == read_settings({})
    told |= {"OTEL_SERVICE_NAME": "mine", "HOME": ""}
    forget_empty(told)
    assert told == {"OTEL_SERVICE_NAME": "mine", "HOME": ""}


@pytest.mark.parametrize(
    ("endpoint", "insecure", "expected"),
    [
        ("http://collector:4317", "false", True),
        ("https://collector:4317", "true", False),
        ("collector:4317", "TRUE", True),
        ("collector:4317", "1", False),
        ("collector:4317", "", False),
    ],
)
def test_the_scheme_says_whether_there_is_tls_and_without_one_the_variable_does(endpoint, insecure, expected):
    """Specification, "Endpoint (OTLP/gRPC)": the scheme "takes precedence over the `insecure`" setting."""
    told = {f"{OTLP}ENDPOINT": endpoint, f"{OTLP}INSECURE": insecure}
    assert each(read_settings(told), "insecure") == dict.fromkeys(SIGNALS, expected)


def test_each_option_can_be_given_for_one_signal():
    """Specification: each "MUST be overridable by a signal specific option"."""
    told = {f"{OTLP}{name}": f"all {name}" for name in ("CERTIFICATE", "CLIENT_KEY", "CLIENT_CERTIFICATE")}
    told |= {f"{OTLP}ENDPOINT": "https://a", f"{OTLP}TRACES_ENDPOINT": "https://b", f"{OTLP}LOGS_CLIENT_KEY": "logs'"}
    told |= {f"{OTLP}COMPRESSION": "gzip", f"{OTLP}METRICS_COMPRESSION": "none"}
    settings = read_settings(told)
    assert each(settings, "endpoint") == {"metrics": "https://a", "traces": "https://b", "logs": "https://a"}
    assert each(settings, "client_key") == {"metrics": "all CLIENT_KEY", "traces": "all CLIENT_KEY", "logs": "logs'"}
    assert each(settings, "certificate") == dict.fromkeys(SIGNALS, "all CERTIFICATE")
    assert each(settings, "gzipped") == {"metrics": False, "traces": True, "logs": True}


@pytest.mark.parametrize(
    ("endpoint", "expected"),
    [
        ("", True),
        ("http://localhost:4317", True),
        ("127.0.0.1:4317", True),
        ("http://[::1]:4317", True),
        ("http://collector:4317", False),
        ("http://10.0.0.1:4317", False),
    ],
)
def test_it_is_known_which_endpoints_are_on_this_host(endpoint, expected):
    assert each(read_settings({f"{OTLP}ENDPOINT": endpoint}), "is_local") == dict.fromkeys(SIGNALS, expected)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
        ("OTEL_EXPORTER_OTLP_METRICS_PROTOCOL", "carrier pigeon"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "soon"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "0"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "-1"),
        ("OTEL_BSP_SCHEDULE_DELAY", "inf"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "never"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "-1"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "0.5"),
        ("OTEL_EXPORTER_OTLP_LOGS_COMPRESSION", "rar"),
    ],
)
def test_a_wrong_value_is_named_with_what_it_should_be(name, value):
    with pytest.raises(ConfigurationError, match=f"{name} is '{value}': it should be"):
        read_settings({name: value})


def test_what_a_process_measures_of_itself_comes_less_often_unless_somebody_says_so():
    assert read_settings({}).calm_metrics_s == 3.0
    told = read_settings({"OTEL_METRIC_EXPORT_INTERVAL": "250"})
    assert told.calm_metrics_s == told.intervals_s["metrics"] == 0.25
