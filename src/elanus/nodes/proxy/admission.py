"""Admission control: rejects calls that are denied or exceed a rate limit, and restricts the others to their rows.

`admit` runs once for a call, after its privileges are checked. `admit_rows` then applies the row policies, and runs
again whenever the call is retried on a newer entry of its collection, which may have become protected.

Limits come from the settings and, for a collection's writes and reads, from its properties. Each proxy of a
cluster enforces its share of them. The processes of a standalone server take their tokens from the primary.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from elanus.base.errors import ElanusError
from elanus.base.limits import MIB, NAME_LENGTH_MAX
from elanus.base.runtime.interfaces import Clock
from elanus.model.errors import DeniedError
from elanus.model.requests import (
    CollectionRequest,
    DeleteRequest,
    FlushRequest,
    HybridSearchRequest,
    InsertRequest,
    RowRequest,
    SearchRequest,
)
from elanus.model.row_policies import RowAction
from elanus.model.schema import DEFAULT_DATABASE, DEFAULT_PARTITION
from elanus.nodes.protocols.contracts import WHOLE_LIMIT, Restriction
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import AdmittedEntry, CollectionEntry
from elanus.nodes.proxy.row_security import RowSecurity
from elanus.quotas.errors import DiskQuotaError, RateLimitError
from elanus.quotas.limiter import Limiter, RateLimit, TakeTokens
from elanus.quotas.rates import LevelRates, Quota, QuotaLevel, QuotaLimits, rate_of_property

_DENIED_BY: Final[Mapping[Quota, tuple[str, ...]]] = {
    **dict.fromkeys((Quota.INSERT, Quota.UPSERT, Quota.DELETE, Quota.IMPORT), ("writing",)),
    **dict.fromkeys((Quota.SEARCH, Quota.QUERY), ("reading",)),
    Quota.COLLECTION: ("ddl", "collectionDDL"),
    Quota.PARTITION: ("ddl", "partitionDDL"),
    Quota.INDEX: ("ddl", "index"),
    Quota.FLUSH: ("ddl", "flush"),
    Quota.COMPACTION: ("ddl", "compaction"),
}
"""The entries of `properties.DENIABLE` that deny each quota class.

Database calls, which can lift a denial, never are.
"""
_STATES: Final = {"writing": "DenyToWrite", "reading": "DenyToRead", "ddl": "DenyToDDL"}
_NO_RATES: Final[LevelRates] = {}
_VALUE_BYTES: Final = 8
"""Bytes charged for each value that fills a filter template."""


class CallAdmission:
    """Enforces denials and quotas. `part`/`WHOLE_LIMIT` is this proxy's share, 0 until the coordinator sets it."""

    def __init__(
        self, clock: Clock, cache: CollectionCache, limits: QuotaLimits, take_tokens: TakeTokens | None
    ) -> None:
        """With `take_tokens`, the proxy uses those buckets instead of its share."""
        self._clock = clock
        self._cache = cache
        self._limits = limits
        self._limiter = Limiter()
        self._take_tokens = take_tokens or self._take_from_share
        self.part = 0

    async def admit(self, quota: Quota, request: Any) -> None:
        """Charge a call against its limits. Raises DeniedError, DiskQuotaError or RateLimitError to reject it."""
        if self.is_free(quota, request):
            return
        if is_denied(quota, self._limits.denied):
            raise DeniedError
        entries = [entry for one in _targets(request) if (entry := await self._entry(quota, one)) is not None]
        rates = self._limits.rates.get(quota, _NO_RATES)
        own = {entry.name: rate for entry in entries if (rate := _own_rate(quota, entry)) is not None}
        if not rates and not own:
            return
        if 0 in own.values():
            raise DeniedError
        limits = tuple(_limits_of(quota, request, entries, rates, own))
        if limits:
            await self._take_tokens(limits, _amount(request))

    async def _take_from_share(self, limits: tuple[RateLimit, ...], amount: float) -> None:
        share = self.part / WHOLE_LIMIT
        if exhausted := self._limiter.take(limits, amount, self._clock.monotonic_s(), share):
            raise RateLimitError(exhausted.rate, share)

    def is_free(self, quota: Quota, request: Any) -> bool:
        """Return whether no limit or denial applies. This is the only cost of admission when no quotas are set."""
        if self._limits.denied or quota in self._limits.rates or not isinstance(request, CollectionRequest):
            return False
        entry = self._cache.peek(request)
        return entry is not None and not entry.has_limits

    def denied_calls(self) -> Iterator[Restriction]:
        """Yield the restrictions that the settings impose."""
        return (Restriction(_STATES[what], str(DeniedError())) for what in self._limits.denied)

    async def _entry(self, quota: Quota, target: CollectionRequest) -> CollectionEntry | None:
        """Return the collection's entry, or None if the lookup fails; the call itself then reports that error.

        The cached denial may be stale, so the entry is refetched before a call is rejected.
        """
        known = self._cache.peek(target)
        if known is not None and _refusal(quota, target, known) is None:
            return known
        try:
            known = await self._cache.try_fetch(target) or known
        except ElanusError:
            return None
        if known is None:
            return None
        if refusal := _refusal(quota, target, known):
            raise refusal
        return known


async def admit_rows(
    row_security: RowSecurity, entry: CollectionEntry, request: CollectionRequest, action: RowAction | None
) -> AdmittedEntry:
    """Return the entry under the row policies of the request's principal. Raises as `RowSecurity.restrict` does."""
    if entry.is_protected and isinstance(request, RowRequest):
        entry = await row_security.restrict(entry, request, action)
    return AdmittedEntry(entry)


def keep_admission(admitted: AdmittedEntry, fresh: CollectionEntry) -> AdmittedEntry:
    """Return a newer entry of the same collection for a write in progress, which keeps the policies it began with."""
    if admitted.guard is not None:
        fresh = fresh.guarded(admitted.guard)
    return AdmittedEntry(fresh)


def _refusal(quota: Quota, request: CollectionRequest, entry: CollectionEntry) -> ElanusError | None:
    """Return the error for a call that the database denies or a write over the disk quota, else None."""
    if is_denied(quota, entry.denied):
        return DeniedError()
    full = entry.view.description.full_partition_ids
    if not full or not isinstance(request, InsertRequest):
        return None
    named = entry.partitions.get(request.partition or DEFAULT_PARTITION)
    # With a partition key, some rows may fit until all partitions are full.
    has_capacity = named not in full if named is not None else len(full) < len(entry.partitions)
    return None if has_capacity else DiskQuotaError(entry.view.quota_note)


def is_denied(quota: Quota, denied: Sequence[str]) -> bool:
    """Return whether `denied` covers calls of this quota class."""
    return any(what in denied for what in _DENIED_BY.get(quota, ()))


def _targets(request: Any) -> tuple[CollectionRequest, ...]:
    """Return the collections that a request names."""
    match request:
        case FlushRequest():
            return tuple(CollectionRequest(database=request.database, collection=name) for name in request.collections)
        case CollectionRequest() if request.collection or request.collection_id:
            return (request,)
    return ()


def _own_rate(quota: Quota, entry: CollectionEntry) -> float | None:
    return rate_of_property(quota, entry.view.description.properties)


def _limits_of(
    quota: Quota, request: Any, entries: Sequence[CollectionEntry], rates: LevelRates, own: Mapping[str, float]
) -> Iterator[RateLimit]:
    """Yield the rate limits that apply to the call. A collection's own limit overrides the default.

    Names are truncated or checked, so that invalid ones cannot bloat the limiter's keys.
    """
    named = (getattr(request, "database", "") or DEFAULT_DATABASE)[:NAME_LENGTH_MAX]
    database = f"{quota}/{entries[0].view.description.database if entries else named}"
    if rate := rates.get(QuotaLevel.CLUSTER):
        yield RateLimit(quota.value, rate)
    if rate := rates.get(QuotaLevel.DATABASE):
        yield RateLimit(database, rate)
    for entry in entries:
        if rate := own.get(entry.name, rates.get(QuotaLevel.COLLECTION)):
            yield RateLimit(f"{database}/{entry.name}", rate)
        if rate := rates.get(QuotaLevel.PARTITION):
            known = entry.partitions.keys() & _partitions(request)
            yield from (RateLimit(f"{database}/{entry.name}/{partition}", rate) for partition in sorted(known))


def _partitions(request: Any) -> tuple[str, ...]:
    """Return the partitions that the request names; writes without one use the default partition."""
    if isinstance(request, InsertRequest | DeleteRequest):
        return (request.partition or DEFAULT_PARTITION,)
    return tuple(getattr(request, "partitions", ()))


def _amount(request: Any) -> float:
    """Return the request's cost in the unit of its quota."""
    match request:
        case InsertRequest():
            return sum(field.column.nbytes for field in request.fields) / MIB
        case DeleteRequest():
            values = sum(len(one) if isinstance(one, list) else 1 for one in request.templates.values())
            return (len(request.filter) + _VALUE_BYTES * values) / MIB
        case SearchRequest():
            return _query_count(request)
        case HybridSearchRequest():
            return sum(_query_count(one) for one in request.requests)
    return 1


def _query_count(request: SearchRequest) -> int:
    return len(request.queries if request.ids is None else request.ids)
