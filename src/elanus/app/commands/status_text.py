"""Formats a status report for the terminal."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final

from elanus.app.commands.terminal import escape_controls, table
from elanus.model.status import CollectionSummary, JobSummary, MethodCounts, NodeSummary, RequestCounts, StatusReport

COLLECTIONS_SHOWN_MAX: Final = 30
METHODS_SHOWN: Final = ("Search", "HybridSearch", "Query", "Insert", "Upsert", "Delete")
_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB")
_SPANS: Final = ((86400, "d"), (3600, "h"), (60, "min"))


def status_text(target: str, report: StatusReport, earlier: StatusReport | None = None) -> str:
    """Format the whole report. Requests count from the `earlier` report, or else from the start."""
    totals = report.totals
    release = f" (Elanus {report.version}, {report.mode})" if report.version else ""
    head = f"{target}: {report.health}{release}\n"
    if is_complete := report.health != "unavailable":
        head += (
            f"{totals.collections:,} collections, {totals.rows:,} rows, {size(totals.disk_bytes)} in files, "
            f"{size(totals.growing_bytes)} unflushed\n"
        )
    if report.backup is not None:
        head += f"last complete backup: {_duration(report.backup.age_s)} ago\n"
    head += _oldest_lease(report)
    warnings = "".join(
        f"{one.severity}: {one.message}\n" + f"  {one.advice}\n" * bool(one.advice) for one in report.warnings
    )
    channels = (
        (one.name, str(one.owner or "none"), str(one.shards), size(one.wal_bytes) if is_complete else "", one.pinned_by)
        for one in report.channels
    )
    parts = (
        head,
        warnings,
        collections_and_jobs(report),
        table(("node", "roles", "state", "up", "memory", "disk free", "segments"), map(_node_row, report.nodes)),
        memory_table(report.nodes),
        table(("channel", "owner", "shards", "WAL", "pinned by"), channels),
        table(("method", "per s" if earlier else "requests", "failed", "mean", "p99"), _request_rows(report, earlier)),
        "" if report.monitors else "Nodes, memory, WAL and requests are shown with the privilege MonitorServer.\n",
    )
    return "\n".join(part for part in parts if part)


def _oldest_lease(report: StatusReport) -> str:
    leases = [(summary.oldest_lease, summary) for summary in report.collections if summary.oldest_lease is not None]
    if not leases:
        return ""
    lease, summary = max(leases, key=lambda pair: pair[0].age_s)
    ends = f"ends in {_duration(lease.expires_in_s)} unless a page renews it"
    return f"oldest reader's lease: {summary.database}.{summary.name} as of {lease.as_of}, {ends}\n"


def collections_and_jobs(report: StatusReport) -> str:
    """Format the jobs, and the collections: the largest if there are many, after those that need attention."""
    ranked = sorted(report.collections, key=lambda one: (one.state in ("loaded", "released"), -one.rows))
    head = ("collection", "state", "rows", "growing", "deleted", "segments", "indexed", "data", "indexes")
    collections = table(head, map(_collection_row, ranked[:COLLECTIONS_SHOWN_MAX]))
    if len(ranked) > COLLECTIONS_SHOWN_MAX:
        collections += f"and {len(ranked) - COLLECTIONS_SHOWN_MAX:,} more; --json lists all\n"
    jobs = table(("job", "collection", "running", "waiting", "progress", ""), map(_job_row, report.jobs))
    return "\n".join(part for part in (collections, jobs) if part)


def memory_table(nodes: Sequence[NodeSummary]) -> str:
    """Format each node's memory by consumer. Read workers are left out, because the primary's `other` includes them."""
    sizes_by_node = {
        node.id: {**node.memory.consumers, "models (outside the limit)": node.memory.model_bytes}
        for node in nodes
        if node.memory.consumers and "read worker" not in node.roles
    }
    names = list(dict.fromkeys(name for sizes in sizes_by_node.values() for name, held in sizes.items() if held))
    rows = ((str(node_id), *(size(sizes.get(name, 0)) for name in names)) for node_id, sizes in sizes_by_node.items())
    return table(("memory of node", *names), rows)


def _collection_row(one: CollectionSummary) -> tuple[str, ...]:
    sealed_rows = one.indexed_rows + one.unindexed_rows
    return (
        f"{one.database}.{one.name}",
        f"loading {one.loaded_percent} %" if one.state == "loading" else one.state,
        *(f"{count:,}" for count in (one.rows, one.growing_rows, one.deleted_rows, one.sealed_segments)),
        f"{100 * one.indexed_rows // sealed_rows} %" if sealed_rows else "",
        size(one.data_bytes),
        size(one.index_bytes),
    )


def _job_row(one: JobSummary) -> tuple[str, ...]:
    progress = "" if one.progress is None else f"{int(100 * one.progress)} %"
    detail = escape_controls(one.error) or one.detail
    return one.kind, f"{one.database}.{one.collection}", str(one.running), str(one.waiting), progress, detail


def _node_row(one: NodeSummary) -> tuple[str, ...]:
    roles = "all" if len(one.roles) > 1 else "".join(one.roles) + " (active)" * one.leader
    if one.state == "silent" or (one.state == "evicted" and not one.up_s):  # It has sent no report.
        return str(one.id), roles, one.state, "", "", "", ""
    limit = f" of {size(one.memory.limit_bytes)}" if one.memory.limit_bytes else ""
    on_disk = ", vectors on disk" if one.vectors_on_disk else ""
    return (
        str(one.id),
        roles,
        one.state,
        _duration(one.up_s),
        size(one.memory.used_bytes) + limit,
        "" if one.disk is None else f"{size(one.disk.free_bytes)} of {size(one.disk.total_bytes)}",
        f"{one.segments:,} ({size(one.segment_bytes)}{on_disk})" if one.segments else "",
    )


def _request_rows(report: StatusReport, earlier: StatusReport | None) -> Iterator[tuple[str, ...]]:
    for method in METHODS_SHOWN:
        counts = report.requests.methods.get(method)
        if counts is None:
            continue
        amount = f"{counts.count:,}"
        if earlier is not None:
            counts = _since(counts, earlier.requests.methods.get(method))
            amount = f"{1000 * counts.count / max(1, report.at_ms - earlier.at_ms):,.1f}"
        latency = (
            (f"{1000 * counts.sum_s / counts.count:,.2f} ms", _p99(counts, report.requests))
            if counts.count
            else ("", "")
        )
        yield method, amount, f"{counts.errors:,}", *latency


def _since(counts: MethodCounts, before: MethodCounts | None) -> MethodCounts:
    """Return the increase. If a proxy has restarted meanwhile, it is too low, but never negative."""
    if before is None:
        return counts
    buckets = tuple(max(0, now - then) for now, then in zip(counts.buckets, before.buckets, strict=True))
    errors, sum_s = max(0, counts.errors - before.errors), max(0.0, counts.sum_s - before.sum_s)
    return MethodCounts(count=sum(buckets), errors=errors, sum_s=sum_s, buckets=buckets)


def _p99(counts: MethodCounts, requests: RequestCounts) -> str:
    """Return the bound of the bucket that holds the 99th percentile."""
    for bound_s, count in zip(requests.bounds_s, accumulate(counts.buckets), strict=False):
        if count >= 0.99 * counts.count:
            return f"< {1000 * bound_s:,g} ms"
    return f"> {1000 * requests.bounds_s[-1]:,g} ms"


def _duration(seconds: float) -> str:
    return next((f"{seconds / span:.1f} {unit}" for span, unit in _SPANS if seconds >= span), f"{seconds:.0f} s")


def size(size_bytes: int) -> str:
    """Format a size with a binary unit."""
    power = min(max(0, size_bytes.bit_length() - 1) // 10, len(_UNITS) - 1)
    return f"{size_bytes / 1024**power:.1f} {_UNITS[power]}" if power else f"{size_bytes} B"
