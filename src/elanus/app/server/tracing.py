"""Exports request profiles as OpenTelemetry traces over OTLP/HTTP. Imported only if `monitoring.trace_endpoint` is set.

The nodes return their stages to the proxy with their answers, so the proxy emits the whole trace, and no other process
needs to reach the receiver. Each role is a service of its own.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

import msgspec
from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ALWAYS_ON
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

import elanus
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import Events
from elanus.base.telemetry.profile import Stage

EXPORT_TIMEOUT_S: Final = 2
"""Limits an attempt to send spans, and so the delay of a shutdown while the receiver is unreachable."""
QUEUED_SPANS_MAX: Final = 8192
NODES_MAX: Final = 256
WARNING_INTERVAL_S: Final = 60.0
_PATH: Final = "/v1/traces"
_PROPAGATOR: Final = TraceContextTextMapPropagator()


class OtlpTracer:
    """Implements `wire.telemetry.observer.Tracer`. Spans are sent by a thread, and dropped if its queue is full."""

    def __init__(self, runtime: Runtime, events: Events, endpoint: str, ratio: float, node_id: int = 0) -> None:
        """`node_id` is that of this proxy."""
        self._node_id = node_id
        self._runtime = runtime
        self._ratio = ratio
        url = endpoint if endpoint.endswith(_PATH) else endpoint.rstrip("/") + _PATH
        self._processor = BatchSpanProcessor(
            OTLPSpanExporter(url, timeout=EXPORT_TIMEOUT_S), max_queue_size=QUEUED_SPANS_MAX, schedule_delay_millis=1000
        )
        self._tracer_of = lru_cache(NODES_MAX)(self._new_tracer)
        library_log = logging.getLogger("opentelemetry")
        library_log.handlers, library_log.propagate = [_EventHandler(runtime, events)], False

    def wants(self, traceparent: str) -> bool:
        if traceparent and (parent := trace.get_current_span(_context_of(traceparent)).get_span_context()).is_valid:
            return parent.trace_flags.sampled
        return self._runtime.random.uniform() < self._ratio

    def export(
        self, traceparent: str, profile: Stage, attributes: Mapping[str, Any], code: int, tracestate: str = ""
    ) -> str:
        origin_ns = 1_000_000 * self._runtime.clock.now_ms() - _nanoseconds(profile.duration_ms)

        def emit(stage: Stage, node: str, parent: Context) -> trace.Span:
            is_root = stage is profile
            span = self._tracer_of(stage.node or node).start_span(
                attributes["db.operation.name"] if is_root else stage.name,
                parent,
                trace.SpanKind.SERVER if is_root or stage.node not in ("", node) else _kind_of(stage),
                {f"elanus.{name}": _attribute(value) for name, value in stage.details.items()},
                start_time=origin_ns + _nanoseconds(stage.start_ms),
            )
            if is_root:
                span.set_attributes(attributes)
            elif "error" in stage.details:
                span.set_attribute("error.type", stage.details["error"])
            if "error" in stage.details or (is_root and code):
                span.set_status(trace.StatusCode.ERROR, stage.details.get("error"))
            for child in stage.children:
                emit(child, stage.node or node, trace.set_span_in_context(span, parent))
            span.end(origin_ns + _nanoseconds(stage.end_ms))
            return span

        return trace.format_trace_id(
            emit(profile, "", _context_of(traceparent, tracestate)).get_span_context().trace_id
        )

    def _new_tracer(self, node: str) -> trace.Tracer:
        """Return a tracer for a node such as `query node 7`, whose spans belong to the service `elanus-query`."""
        service = {
            "service.name": f"elanus-{node.partition(' ')[0]}",
            "service.instance.id": node,
            "service.version": elanus.__version__,
        }
        resource = Resource.create(service)
        if node == "proxy":  # The environment describes this process, and may overrule its name.
            own = Resource({"service.instance.id": f"proxy {self._node_id}"})
            resource = resource.merge(own).merge(OTELResourceDetector().detect())
        provider = TracerProvider(ALWAYS_ON, resource, shutdown_on_exit=False)
        provider.add_span_processor(self._processor)
        return provider.get_tracer("elanus", elanus.__version__)

    def close(self) -> None:
        """Send the queued spans and stop. Blocking."""
        self._processor.shutdown()  # type: ignore[no-untyped-call]


class _EventHandler(logging.Handler):
    """Turns the library's complaints into at most one event a minute."""

    def __init__(self, runtime: Runtime, events: Events) -> None:
        super().__init__(logging.WARNING)
        self._clock = runtime.clock
        self._events = events
        self._next_s = float("-inf")

    def emit(self, record: logging.LogRecord) -> None:
        if (now_s := self._clock.monotonic_s()) >= self._next_s:
            self._next_s = now_s + WARNING_INTERVAL_S
            self._events.warning("trace.export_failed", error=record.getMessage())


def _context_of(traceparent: str, tracestate: str = "") -> Context:
    return _PROPAGATOR.extract({"traceparent": traceparent, "tracestate": tracestate}, Context())


def _kind_of(stage: Stage) -> trace.SpanKind:
    return trace.SpanKind.CLIENT if stage.name == "call" else trace.SpanKind.INTERNAL


def _nanoseconds(milliseconds: float) -> int:
    return round(1_000_000 * milliseconds)


def _attribute(value: object) -> str | bool | int | float:
    return value if isinstance(value, str | bool | int | float) else msgspec.json.encode(value).decode()
