"""Settings for metrics, the slow-query log and traces."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from elanus.app.config.sections import Section


class MonitoringSettings(Section, frozen=True, kw_only=True):
    """Metrics, the slow-query log, traces and recall. See docs/guides/monitoring.md."""

    collection_names: Annotated[
        Literal["auto", "always", "never"],
        Meta(
            description="Whether the metrics port, which asks for no password, names collections. auto: only without "
            "access control."
        ),
    ] = "auto"
    collections_max: Annotated[
        int,
        Meta(ge=0, le=1000, description="Collections that get metrics of their own; the rest are summed as `_other`."),
    ] = 50
    slow_query_s: Annotated[
        float,
        Meta(ge=-1.0, description="A search or query that takes this many seconds is slow. 0: all. -1: none."),
    ] = 1.0
    profile_all: Annotated[
        bool,
        Meta(
            description="Whether every search and query is profiled, in case it is slow, which slows small ones down. "
            "Otherwise a slow one turns profiling on for the next reads of its collection."
        ),
    ] = False
    request_log: Annotated[
        Literal["none", "slow", "all"],
        Meta(description="Requests that are logged, whatever the log level: slow queries, or all (an access log)."),
    ] = "none"
    trace_endpoint: Annotated[
        str,
        Meta(
            pattern=r"^(https?://\S+)?$",
            description="OTLP/HTTP receiver of traces, such as http://collector:4318. Needs `elanus[tracing]`. "
            "Empty: no traces.",
        ),
    ] = ""
    trace_ratio: Annotated[
        float,
        Meta(ge=0.0, le=1.0, description="Share of the requests without a `traceparent` header that are traced."),
    ] = 0.01
    recall_sample_ratio: Annotated[
        float,
        Meta(
            ge=0.0,
            le=1.0,
            description="Share of the searches that are repeated exactly in the background, to measure their recall. "
            "0: none, and `target_recall` relies on the indexes' calibration alone.",
        ),
    ] = 0.01
    recall_time_share: Annotated[
        float,
        Meta(
            gt=0.0, le=1.0, description="Share of the time that a proxy may spend on those samples; it skips the rest."
        ),
    ] = 0.005

    def shows_names(self, controls_access: bool) -> bool:
        """Return whether the metrics port names collections."""
        return self.collection_names == "always" or (self.collection_names == "auto" and not controls_access)
