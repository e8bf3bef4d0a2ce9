"""The metrics of client requests by collection, under Elanus's names and under Milvus's."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from elanus.base.telemetry.metrics import SECONDS_BUCKETS, Histogram, Registry
from elanus.model.status import MethodCounts
from elanus.quotas.errors import RateLimitError
from elanus.wire.telemetry.collection_counts import DATA_METHODS, CollectionCounts, Labels, MethodTally

MILLISECOND_BUCKETS: Final = tuple(round(1000 * bound, 6) for bound in SECONDS_BUCKETS)
_MILVUS_READS: Final = {"Search": "search", "HybridSearch": "hybrid_search", "Query": "query"}


class RequestMetrics:
    """The metric families that are derived from a proxy's request counts."""

    def __init__(self, counts: CollectionCounts) -> None:
        self._counts = counts
        self._registry = registry = Registry()
        self._seconds = registry.histogram(
            "elanus_collection_request_seconds",
            "Latency of reads and writes, by the name in the request.",
            ("database", "collection", "method"),
        )
        self._errors = registry.counter(
            "elanus_collection_request_errors_total", "Failed reads and writes.", ("database", "collection", "method")
        )
        self._rows = registry.counter(
            "elanus_collection_request_rows_total",
            "Rows inserted, upserted or deleted, and query vectors searched.",
            ("database", "collection", "method"),
        )
        self._slow = registry.counter(
            "elanus_collection_slow_queries_total",
            "Reads that took at least monitoring.slow_query_s.",
            ("database", "collection", "method"),
        )
        self._milvus = _MilvusRequestMetrics(registry)

    def render(self, node_id: int, methods: Mapping[str, MethodCounts]) -> str:
        """Return the families as Prometheus text. `methods` has the counts of all client requests."""
        self._registry.clear()
        node = str(node_id)
        for method, counts in methods.items():
            self._milvus.add_method(node, method, counts)
        for labels, tallies in self._counts.tallies.items():
            for method, tally in tallies.items():
                self._fill(labels, method, tally)
                self._milvus.add_tally(node, labels, method, tally)
        return self._registry.render() if methods else ""

    def _fill(self, labels: Labels, method: str, tally: MethodTally) -> None:
        _add(self._seconds.of(*labels, method), tally.seconds.counts, tally.seconds.sum)
        self._errors.of(*labels, method).inc(tally.errors.total())
        if method != "Query":
            self._rows.of(*labels, method).inc(tally.rows)
        if method in _MILVUS_READS:
            self._slow.of(*labels, method).inc(tally.slow)


class _MilvusRequestMetrics:
    """The same counts under the names of Milvus's proxy."""

    def __init__(self, registry: Registry) -> None:
        self._requests = registry.counter(
            "milvus_proxy_req_count",
            "Client requests; status is total, success or fail.",
            ("node_id", "function_name", "status", "db_name", "collection_name"),
        )
        self._latency = registry.histogram(
            "milvus_proxy_req_latency",
            "Latency of client requests, in milliseconds.",
            ("node_id", "function_name"),
            MILLISECOND_BUCKETS,
        )
        self._reads = registry.histogram(
            "milvus_proxy_sq_latency",
            "Latency of searches and queries, in milliseconds.",
            ("node_id", "query_type", "db_name", "collection_name"),
            MILLISECOND_BUCKETS,
        )
        self._writes = registry.histogram(
            "milvus_proxy_mutation_latency",
            "Latency of inserts, upserts and deletes, in milliseconds.",
            ("node_id", "msg_type", "db_name", "collection_name"),
            MILLISECOND_BUCKETS,
        )
        self._slow = registry.counter(
            "milvus_proxy_slow_query_count", "Slow searches and queries.", ("node_id", "msg_type")
        )
        self._limited = registry.counter(
            "milvus_proxy_rate_limit_req_count",
            "Reads and writes that a rate limit rejected; status is fail.",
            ("node_id", "msg_type", "status"),
        )
        searched = registry.counter(
            "milvus_proxy_search_vectors_count", "Query vectors searched.", ("node_id", "db_name", "collection_name")
        )
        self._rows = {
            "Search": searched,
            "HybridSearch": searched,
            "Insert": registry.counter(
                "milvus_proxy_insert_vectors_count", "Rows inserted.", ("node_id", "db_name", "collection_name")
            ),
            "Upsert": registry.counter(
                "milvus_proxy_upsert_vectors_count", "Rows upserted.", ("node_id", "db_name", "collection_name")
            ),
            "Delete": registry.counter(
                "milvus_proxy_delete_vectors_count", "Rows deleted.", ("node_id", "db_name", "collection_name")
            ),
        }

    def add_method(self, node: str, method: str, counts: MethodCounts) -> None:
        _add(self._latency.of(node, method), counts.buckets, 1000 * counts.sum_s)
        if method not in DATA_METHODS:
            self._count(node, method, ("", ""), counts.count, counts.errors)

    def add_tally(self, node: str, labels: Labels, method: str, tally: MethodTally) -> None:
        kind = _MILVUS_READS.get(method, method.lower())
        latency = self._reads if method in _MILVUS_READS else self._writes
        _add(latency.of(node, kind, *labels), tally.seconds.counts, 1000 * tally.seconds.sum)
        self._count(node, method, labels, tally.count, tally.errors.total())
        self._limited.of(node, kind, "fail").inc(tally.errors[RateLimitError.code])
        if method in _MILVUS_READS:
            self._slow.of(node, kind).inc(tally.slow)
        if method in self._rows:
            self._rows[method].of(node, *labels).inc(tally.rows)

    def _count(self, node: str, method: str, labels: Labels, total: int, failed: int) -> None:
        for status, count in (("total", total), ("success", total - failed), ("fail", failed)):
            self._requests.of(node, method, status, *labels).inc(count)


def _add(histogram: Histogram, counts: Sequence[int], total: float) -> None:
    histogram.counts = [one + other for one, other in zip(histogram.counts, counts, strict=True)]
    histogram.sum += total
