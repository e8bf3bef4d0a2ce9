"""Derives advice from a profile. A rule speaks only if its subject took a good share of the time and much work."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from elanus.base.telemetry.profile import Stage, exclusive_ms
from elanus.index.effort import EXHAUSTIVE_TYPES
from elanus.index.profiling import INTERIM, SCAN, SQ8_SCAN, THEN, UNVERIFIED_INDEX
from elanus.index.scan.interim import InterimIndex
from elanus.model.explain import Advice
from elanus.model.requests import QueryReply, SearchReply
from elanus.model.types import DataType
from elanus.nodes.proxy.collection_info import CollectionEntry

SHARE_MIN: Final = 0.2
"""The share of the request's time below which nothing is worth changing."""
ROWS_MIN: Final = 10_000
"""Scanning fewer rows needs no index."""
SEGMENTS_MIN: Final = 16
SMALL_SEGMENT_ROWS: Final = 100_000
FETCHED_BYTES_MIN: Final = 256 * 1024
WAIT_MS_MIN: Final = 1.0
_INDEXABLE_TESTS: Final = ("Compare", "Between", "InSet", "Contains", "Like", "Spatial")


class _ProfileFacts:
    """A finished read: its collection, reply and profile."""

    def __init__(self, entry: CollectionEntry, profile: Stage, reply: SearchReply | QueryReply) -> None:
        self.entry = entry
        self.profile = profile
        self.reply = reply
        self._ms = {id(one): share_ms for one, share_ms in exclusive_ms(profile)}

    def share(self, stages: Iterable[Stage]) -> float:
        """Return the share of the request's time that these stages and their children took."""
        total_ms = sum(self._ms[id(inner)] for one in stages for inner in one.walk())
        return total_ms / self.profile.duration_ms if self.profile.duration_ms else 0.0

    def segment_searches(self) -> Iterator[tuple[int, Stage, Stage]]:
        """Yield each `vector_search` stage last, after the searched field's id and its `segment` stage."""
        for call in self.profile.named("call"):
            for segment in call.named("segment") if "field_id" in call.details else ():
                yield from ((call.details["field_id"], segment, one) for one in segment.named("vector_search"))

    def field_name(self, field_id: int) -> str:
        field = self.entry.schema.field_by_id(field_id)
        return "" if field is None else field.name


def advice_for(entry: CollectionEntry, profile: Stage, reply: SearchReply | QueryReply) -> tuple[Advice, ...]:
    """Return the advice that applies, the largest saving first."""
    facts = _ProfileFacts(entry, profile, reply)
    found = [(share, advice) for rule in _RULES for share, advice in rule(facts) if share >= SHARE_MIN]
    return tuple(advice for _, advice in sorted(found, key=lambda pair: -pair[0]))


def _scanned_predicates(facts: _ProfileFacts) -> Iterator[tuple[float, Advice]]:
    """Suggest an index for a field that filters scan. Growing segments have no scalar indexes, so they do not count."""
    entry, scans = facts.entry, defaultdict[tuple[str, tuple[str | int, ...]], list[Stage]](list)
    for one in (inner for sealed in facts.profile.named("sealed") for inner in sealed.named("predicate")):
        if one.details.get("method") == "scan" and one.details["test"] in _INDEXABLE_TESTS:
            scans[one.details["field"], tuple(one.details.get("path", ()))].append(one)
    for (name, path), stages in scans.items():
        field = entry.fields.get(name) or entry.dynamic
        rows = sum(one.details["rows"] for one in stages)
        if field is None or field.is_primary or rows < ROWS_MIN:
            continue
        indexes = [index for index in entry.view.indexes if index.field_id == field.field_id]
        is_json = field.data_type is DataType.JSON
        if any(not is_json or path[: len(own := index.document_path(field))] == own for index in indexes):
            continue
        share, label = facts.share(stages), path_label(name, path, is_dynamic=name not in entry.fields)
        message = f"An index on `{label}` would spare up to {share:.0%} of the time: the filter scanned {rows:,} rows."
        yield share, Advice(kind="scalar_index", message=message, field=label)


def path_label(name: str, path: tuple[str | int, ...], *, is_dynamic: bool) -> str:
    """Return a field or JSON path as a filter writes it. The name of a dynamic key is also its path's first step."""
    steps = path[1:] if is_dynamic else path
    return name + "".join(f'["{step}"]' if isinstance(step, str) else f"[{step}]" for step in steps)


def _unindexed_vectors(facts: _ProfileFacts) -> Iterator[tuple[float, Advice]]:
    """Point out vectors that were scanned because they have no index, not because a filter or `exact` chose a scan."""
    scans = defaultdict[tuple[int, bool], list[tuple[Stage, Stage]]](list)
    for field_id, segment, search in facts.segment_searches():
        if segment.details["segment_id"] == "bundle":  # Its members are too small to get an index.
            continue
        strategy = search.details.get("strategy")
        is_scan = strategy in (SCAN, SQ8_SCAN) and search.details.get("scanned", 0) >= ROWS_MIN
        lacks_index = search.details.get("index") in (None, InterimIndex.index_type)
        if not search.details.get("exact") and (strategy == INTERIM or (is_scan and lacks_index)):
            scans[field_id, segment.details["segment_id"] == "growing"].append((segment, search))
    for (field_id, is_growing), pairs in scans.items():
        name, index = facts.field_name(field_id), facts.entry.indexes.get(field_id)
        share, rows = facts.share(search for _, search in pairs), sum(one.details["rows"] for one, _ in pairs)
        if index is None or rows < ROWS_MIN:
            continue
        taking = f"{rows:,} rows took {share:.0%} of the time"
        if index.index_type in EXHAUSTIVE_TYPES:
            kind, remedy = "vector_index", f"`{name}` has a {index.index_type} index. HNSW is faster, but approximate."
        elif is_growing:
            kind, remedy = "flush", "they are in growing segments, which have no index. Flush after a bulk insert."
        else:
            kind, remedy = "index_pending", f"the index on `{name}` is not ready for them. See `describe_index`."
        yield share, Advice(kind=kind, message=f"Searching {taking}: {remedy}", field=name)


def _unverified_graphs(facts: _ProfileFacts) -> Iterator[tuple[float, Advice]]:
    """Point out the scans that stand in for a finished graph after a start or a load."""
    scans: dict[int, list[Stage]] = defaultdict(list)
    for field_id, _, search in facts.segment_searches():
        if search.details.get("index") == UNVERIFIED_INDEX and not search.details.get("exact"):
            scans[field_id].append(search)
    for field_id, searches in scans.items():
        name, share = facts.field_name(field_id), facts.share(searches)
        message = (
            f"Scanning took {share:.0%} of the time: the index on `{name}` is built, but its files are still being "
            "verified or fetched. That ends by itself."
        )
        yield share, Advice(kind="index_unverified", message=message, field=name)


def _fallbacks(facts: _ProfileFacts) -> Iterator[tuple[float, Advice]]:
    """Point out a filter that rejects the query's neighbours, so that the index was searched in vain."""
    searches = [
        search
        for _, segment, search in facts.segment_searches()
        if THEN in search.details.get("strategy", "")
        and any(one.details.get("selectivity", 1) < 1 for one in segment.named("filter"))
    ]
    share = facts.share(searches)
    message = (
        f"The filter rejects the rows nearest to the query, so the index gave way to a scan ({share:.0%} of the time). "
        "If most searches filter on one field, make it the partition key."
    )
    yield share, Advice(kind="partition_key", message=message)


def _small_segments(facts: _ProfileFacts) -> Iterator[tuple[float, Advice]]:
    sealed = [one for node in facts.profile.named("sealed") for one in node.named("segment")]
    small = [one for one in sealed if one.details["rows"] < SMALL_SEGMENT_ROWS]
    count = len({one.details["segment_id"] for one in small})
    # Compaction merges within a shard and partition, so each keeps one segment.
    if count >= max(SEGMENTS_MIN, 2 * len(facts.entry.shards) * len(facts.entry.partitions)):
        share = facts.share(small)
        message = f"{count} small segments took {share:.0%} of the time. `compact` merges them."
        yield share, Advice(kind="compact", message=message)


def _large_outputs(facts: _ProfileFacts) -> Iterator[tuple[float, Advice]]:
    largest = max(facts.reply.fields, key=lambda one: one.column.nbytes, default=None)
    if largest is not None and largest.column.nbytes >= FETCHED_BYTES_MIN and not largest.field.is_primary:
        share = facts.share([*facts.profile.named("fetch"), *facts.profile.named("reply")])
        message = (
            f"Fetching output fields took {share:.0%} of the time. The largest is `{largest.field.name}` "
            f"({largest.column.nbytes // 1024:,} KiB): leave it out unless you need it."
        )
        yield share, Advice(kind="output_fields", message=message, field=largest.field.name)


def _strong_waits(facts: _ProfileFacts) -> Iterator[tuple[float, Advice]]:
    waits = [one for one in facts.profile.named("wait") if one.details.get("consistency") == "Strong"]
    if any(one.duration_ms >= WAIT_MS_MIN for one in waits):
        share = facts.share(waits)
        message = f"Waiting for Strong consistency took {share:.0%} of the time. Bounded and Session rarely wait."
        yield share, Advice(kind="consistency", message=message)


_RULES: Final[tuple[Callable[[_ProfileFacts], Iterator[tuple[float, Advice]]], ...]] = (
    _scanned_predicates,
    _unindexed_vectors,
    _unverified_graphs,
    _fallbacks,
    _small_segments,
    _large_outputs,
    _strong_waits,
)
