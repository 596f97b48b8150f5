"""Tests that the fast span encoder produces the same protobuf messages as the SDK."""

from opentelemetry.exporter.otlp.proto.common.trace_encoder import encode_spans
from opentelemetry.proto.trace.v1.trace_pb2 import ResourceSpans
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import SpanContext, TraceFlags

from orch_core.telemetry import SCOPE, PastSpan, Sender
from orch_telemetry_otlp.encoding import SpanEncoder

RESOURCE = Resource({"service.name": "orch", "orch.job": "digits"})
FACTS = {"orch.step": 7, "orch.loss": 0.5, "orch.cause": "death", "orch.fresh": True}
PAST = [
    PastSpan("step", 2**127 + 5, 17, 0, 1_000, 5_000, FACTS),
    PastSpan("forward", 2**127 + 5, 2**63 + 1, 17, 2_000, 3_000, {"orch.step": 7}),
]


def resource_for(sender: Sender | None) -> Resource:
    return RESOURCE if sender is None else Resource({"orch.worker": sender.worker})


def readable(span: PastSpan) -> ReadableSpan:
    def at(span_id: int) -> SpanContext:
        return SpanContext(span.trace_id, span_id, is_remote=False, trace_flags=TraceFlags(1))

    return ReadableSpan(
        span.name,
        context=at(span.span_id),
        parent=at(span.parent_id) if span.parent_id else None,
        resource=RESOURCE,
        attributes=span.attributes,
        start_time=span.start_ns,
        end_time=span.end_ns,
        instrumentation_scope=InstrumentationScope(SCOPE),
    )


def spans_of(group: ResourceSpans) -> list:
    spans = list(group.scope_spans[0].spans)
    for span in spans:
        span.ClearField("status")  # the SDK sends an empty one
        span.ClearField("flags")
    return spans


def test_it_is_what_the_sdk_sends():
    [ours] = SpanEncoder(resource_for, encode_spans)(PAST).resource_spans
    [theirs] = encode_spans([readable(span) for span in PAST]).resource_spans
    assert ours.resource == theirs.resource
    assert ours.scope_spans[0].scope == theirs.scope_spans[0].scope
    assert spans_of(ours) == spans_of(theirs)


def test_spans_of_the_api_go_with_them():
    other = readable(PAST[0])
    request = SpanEncoder(resource_for, encode_spans)([PAST[1], other])
    names = [[span.name for span in group.scope_spans[0].spans] for group in request.resource_spans]
    assert names == [["step"], ["forward"]]


def test_spans_of_the_dead_go_in_their_names():
    theirs = [span._replace(sender=Sender(worker, 17)) for span in PAST for worker in ("w1.1", "w2.1")]
    request = SpanEncoder(resource_for, encode_spans)([*PAST, *theirs])
    names = [[span.name for span in group.scope_spans[0].spans] for group in request.resource_spans]
    assert names == [["step", "forward"]] * 3
    [own, *others] = [group.resource.attributes for group in request.resource_spans]
    assert [(pair.key, pair.value.string_value) for of in others for pair in of] == [
        ("orch.worker", "w1.1"),
        ("orch.worker", "w2.1"),
    ]
    assert {pair.key for pair in own} == {"service.name", "orch.job"}


def test_two_requests_share_nothing():
    encode = SpanEncoder(resource_for, encode_spans)
    encode(PAST)
    assert len(encode(PAST[:1]).resource_spans[0].scope_spans[0].spans) == 1
