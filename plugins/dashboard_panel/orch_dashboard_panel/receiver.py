"""The OTLP receivers: a gRPC server, and HTTP routes on the dashboard's web server. Both accept standard exporters.

Raw bytes go straight to the protobuf parser, because gRPC's deserializers would add a copy. A malformed, oversized or
unauthorized request only causes an error response, which over HTTP is a `google.rpc.Status`. OTLP's JSON encoding is
not supported.
"""

import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Final

import grpc
import grpc.aio
from google.protobuf.message import DecodeError
from opentelemetry.proto.collector.logs.v1 import logs_service_pb2 as logs_pb
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2 as metrics_pb
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as trace_pb
from opentelemetry.proto.trace.v1.trace_pb2 import Status
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from orch_core.network import calls
from orch_dashboard_panel.otlp import OtlpIngester, Rejected
from orch_dashboard_panel.tokens import FILE, SENDER_HEADER, Tokens, matches

REQUEST_LIMIT = 16 * 1024 * 1024  # bytes after decompression
PROTOBUF = "application/x-protobuf"
HOW_TO_SEND = f"Set OTEL_EXPORTER_OTLP_HEADERS=authorization=Bearer%20TOKEN, with the token in .orch/JOB/{FILE}."


@dataclass(frozen=True, slots=True)
class Signal:
    """The service name and message types of one OTLP signal: metrics, traces or logs."""

    name: str
    service: str
    request: Callable[[], Any]
    response: Callable[..., Any]
    rejected: str  # the partial-success field that holds the number of rejected items

    @classmethod
    def of(cls, name: str, module: ModuleType, rejected: str) -> Signal:
        """Build a `Signal` from the generated protobuf `module` of an OTLP export service.

        `name` is "metrics", "traces" or "logs". `rejected` names the response field that counts rejected items.
        """
        [service] = module.DESCRIPTOR.services_by_name.values()
        export = service.methods_by_name["Export"]
        request = getattr(module, export.input_type.name)
        response = getattr(module, export.output_type.name)
        return cls(name, service.full_name, request, response, rejected)


SIGNALS: Final = (
    Signal.of("metrics", metrics_pb, "rejected_data_points"),
    Signal.of("traces", trace_pb, "rejected_spans"),
    Signal.of("logs", logs_pb, "rejected_log_records"),
)


class Malformed(Exception):
    """A request body is not valid OTLP or cannot be decompressed."""


class TooLarge(Exception):
    """A request body exceeds REQUEST_LIMIT bytes."""

    def __init__(self) -> None:
        super().__init__(f"a request may have {REQUEST_LIMIT} bytes: export more often, or in smaller batches")


def ingest(intake: OtlpIngester, signal: Signal, body: bytes) -> bytes:
    """Parse the OTLP request `body`, store its data through `intake`, and return the serialized response.

    `signal` specifies whether the request holds metrics, traces or logs. Raises `Malformed` if parsing fails.
    """
    request = signal.request()
    try:
        request.ParseFromString(body)
    except DecodeError as error:
        raise Malformed(f"this is no {type(request).__name__} in protobuf: {error}") from error
    rejected: Rejected = getattr(intake, signal.name)(request)
    partial = {signal.rejected: rejected.count, "error_message": rejected.reason} if rejected.count else None
    return bytes(signal.response(partial_success=partial).SerializeToString())


def may_send(headers: Mapping[str, Any], tokens: Tokens) -> bool:
    """Return whether the headers of an HTTP or gRPC request have the sender's token or the API token."""
    is_of_job = matches(headers.get(SENDER_HEADER, ""), tokens.sender)
    return is_of_job or matches(headers.get("authorization", ""), f"Bearer {tokens.api}")


# ---- gRPC


async def serve_grpc(
    intake: OtlpIngester,
    address: str,
    credentials: Tokens | str,
    *,
    host: str = "",
    reserved: bool = False,
) -> tuple[grpc.aio.Server, int]:
    """Start an OTLP/gRPC server, and return it with its port. Raises ConfigurationError if the port is in use.

    Args:
        intake: Stores the received data.
        address: The HOST:PORT to listen on.
        credentials: The dashboard's tokens, of which senders need one. Or the job's token: senders must then use TLS
            with a certificate of the job.
        host: An additional host name or IP address for the server's TLS certificate.
        reserved: Whether the caller holds the port with a socket from `links.reserve`.
    """
    tokens, tls_token = (None, credentials) if isinstance(credentials, str) else (credentials, "")
    services = [_service(intake, signal, tokens) for signal in SIGNALS]
    return await calls.serve(
        address,
        lambda server: server.add_generic_rpc_handlers(services),
        tls_token,
        reserved=reserved,
        host=host,
        spares_loopback=False,
    )


def _service(intake: OtlpIngester, signal: Signal, tokens: Tokens | None) -> Any:
    async def export(body: bytes, context: Any) -> bytes:
        if tokens is not None and not may_send(dict(context.invocation_metadata()), tokens):
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, HOW_TO_SEND)
        try:
            return ingest(intake, signal, body)
        except Malformed as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
            raise

    return grpc.method_handlers_generic_handler(signal.service, {"Export": grpc.unary_unary_rpc_method_handler(export)})


# ---- HTTP


def routes(intake: OtlpIngester) -> list[Route]:
    """Return the routes POST /v1/metrics, /v1/traces and /v1/logs, which pass received telemetry to `intake`.

    The routes check no credentials themselves. They rely on `access_control.Guard` for that.
    """
    return [Route(f"/v1/{signal.name}", _post(intake, signal), methods=["POST"]) for signal in SIGNALS]


def _post(intake: OtlpIngester, signal: Signal) -> Callable[[Request], Any]:
    async def post(request: Request) -> Response:
        kind = kind_of(request.headers)
        if kind != PROTOBUF:
            return refusal(415, f"send {PROTOBUF} (OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf)", kind)
        try:
            body = decompress(await _body(request), request.headers.get("content-encoding", "identity"))
            return Response(ingest(intake, signal, body), media_type=PROTOBUF)
        except TooLarge as error:
            return refusal(413, str(error), kind)
        except Malformed as error:
            return refusal(400, str(error), kind)
        except ClientDisconnect:
            return Response(status_code=400)

    return post


def kind_of(headers: Mapping[str, str]) -> str:
    return headers.get("content-type", "").partition(";")[0].strip().lower()


def refusal(code: int, message: str, kind: str) -> Response:
    """Return an OTLP error response with the HTTP status `code`.

    The body is JSON if the request's content type, `kind`, is JSON, and protobuf otherwise. OTLP requires a
    `google.rpc.Status`. OpenTelemetry's own `Status` class produces the same bytes, because `message` has the same
    field number in both.
    """
    if kind == "application/json":
        return JSONResponse({"message": message}, code)
    return Response(Status(message=message).SerializeToString(), code, media_type=PROTOBUF)


async def _body(request: Request) -> bytes:
    parts = []
    size = 0
    async for part in request.stream():
        size += len(part)
        if size > REQUEST_LIMIT:
            raise TooLarge
        parts.append(part)
    return b"".join(parts)


def decompress(body: bytes, encoding: str) -> bytes:
    """Decompress a gzip or deflate request body; return an uncompressed one unchanged.

    Raises TooLarge if it inflates beyond REQUEST_LIMIT, and Malformed for corrupt data or an unknown encoding.
    """
    if encoding in ("", "identity"):
        return body
    if encoding not in ("gzip", "deflate"):
        raise Malformed(f"content-encoding {encoding!r} is unknown here: use gzip")
    inflater = zlib.decompressobj(zlib.MAX_WBITS | 32)  # accept a gzip or a zlib header
    try:
        plain = inflater.decompress(body, REQUEST_LIMIT + 1)
    except zlib.error as error:
        raise Malformed(f"this is no {encoding}: {error}") from error
    if len(plain) > REQUEST_LIMIT:
        raise TooLarge
    if not inflater.eof:
        raise Malformed(f"this {encoding} ends too early")
    return plain
