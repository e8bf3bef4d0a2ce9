"""Whether a call is let in: not where an administrator denies its kind, nor beyond the limits that it falls under.

The limits are those of the settings and, for rows and reads of one collection, those of its properties. Each proxy
gives out its part of them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from elanus.base.errors import ElanusError, ReplyLostError, UnavailableError
from elanus.base.limits import MIB, NAME_LENGTH_MAX
from elanus.base.runtime.interfaces import Clock
from elanus.model.errors import DeniedError
from elanus.model.requests import (
    CollectionRequest,
    DeleteRequest,
    FlushRequest,
    HybridSearchRequest,
    InsertRequest,
    SearchRequest,
)
from elanus.model.schema import DEFAULT_DATABASE, DEFAULT_PARTITION
from elanus.nodes.protocols.contracts import WHOLE_LIMIT, Restriction
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.quotas.errors import DiskQuotaError, RateLimitError
from elanus.quotas.limiter import Limiter, RateLimit
from elanus.quotas.rates import LIMITING, LevelRates, Quota, QuotaLevel, QuotaLimits, rate_of_property

_DENIED_BY: Final[Mapping[Quota, tuple[str, ...]]] = {
    **dict.fromkeys((Quota.INSERT, Quota.UPSERT, Quota.DELETE, Quota.IMPORT), ("writing",)),
    **dict.fromkeys((Quota.SEARCH, Quota.QUERY), ("reading",)),
    Quota.COLLECTION: ("ddl", "collectionDDL"),
    Quota.PARTITION: ("ddl", "partitionDDL"),
    Quota.INDEX: ("ddl", "index"),
    Quota.FLUSH: ("ddl", "flush"),
    Quota.COMPACTION: ("ddl", "compaction"),
}
"""Which of `contracts.DENIABLE` deny a call. Calls about databases are never denied, as they may undo it."""
_STATES: Final = {"writing": "DenyToWrite", "reading": "DenyToRead", "ddl": "DenyToDDL"}
_NO_RATES: Final[LevelRates] = {}
_VALUE_BYTES: Final = 8
"""What a value counts that fills a placeholder of a filter."""


class CallAdmission:
    """`part` of `WHOLE_LIMIT`: what this proxy gives out of every limit, nothing until the coordinator has spoken."""

    def __init__(self, clock: Clock, cache: CollectionCache, limits: QuotaLimits) -> None:
        self._clock = clock
        self._cache = cache
        self._limits = limits
        self._limiter = Limiter()
        self.part = 0

    async def admit(self, quota: Quota, request: Any) -> None:
        """Count the call, or refuse it: DeniedError, DiskQuotaError; RateLimitError when a limit has nothing
        left for it."""
        if self._is_free(quota, request):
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
        now_s = self._clock.monotonic_s()
        if refusal := self._limiter.take(limits, _amount(request), now_s, self.part / WHOLE_LIMIT):
            raise RateLimitError(refusal.rate)

    def _is_free(self, quota: Quota, request: Any) -> bool:
        """Whether nothing is set that could refuse the call; without quotas, calls cost no more than this."""
        if self._limits.denied or quota in self._limits.rates or not isinstance(request, CollectionRequest):
            return False
        entry = self._cache.peek(request)
        if entry is None or entry.denied:
            return False
        description = entry.view.description
        return not description.full_partition_ids and LIMITING.isdisjoint(description.properties)

    def restrictions(self) -> Iterator[Restriction]:
        """What the settings deny."""
        return (Restriction(_STATES[what], str(DeniedError())) for what in self._limits.denied)

    async def _entry(self, quota: Quota, target: CollectionRequest) -> CollectionEntry | None:
        """What is known of a collection; None where the call itself will say why nothing is. It may have been opened
        again unheard, so it is asked about anew before a call is refused."""
        known = self._cache.peek(target)
        if known is not None and _refusal(quota, target, known) is None:
            return known
        try:
            known = await self._cache.fetch(target)
        except (UnavailableError, ReplyLostError):
            if known is None:
                return None
        except ElanusError:
            return None
        if refusal := _refusal(quota, target, known):
            raise refusal
        return known


def _refusal(quota: Quota, request: CollectionRequest, entry: CollectionEntry) -> ElanusError | None:
    """What is said to a call that the collection's database denies, or to rows for which there is no room on disk."""
    if is_denied(quota, entry.denied):
        return DeniedError()
    full = entry.view.description.full_partition_ids
    if not full or not isinstance(request, InsertRequest):
        return None
    named = entry.partitions.get(request.partition or DEFAULT_PARTITION)
    # Where a key decides on the partitions, some rows may find room until all of them are full.
    has_room = named not in full if named is not None else len(full) < len(entry.partitions)
    return None if has_room else DiskQuotaError()


def is_denied(quota: Quota, denied: Sequence[str]) -> bool:
    """Whether calls of this class are among what is `denied`."""
    return any(what in denied for what in _DENIED_BY.get(quota, ()))


def _targets(request: Any) -> tuple[CollectionRequest, ...]:
    """The collections that a request names."""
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
    """Those that the call falls under. A collection's own limit stands for the one that all have. Only names that there
    can be are remembered."""
    named = (getattr(request, "database", "") or DEFAULT_DATABASE)[:NAME_LENGTH_MAX]
    database = f"{quota}/{entries[0].view.description.database if entries else named}"
    if rate := rates.get(QuotaLevel.CLUSTER):
        yield RateLimit(quota, rate)
    if rate := rates.get(QuotaLevel.DATABASE):
        yield RateLimit(database, rate)
    for entry in entries:
        if rate := own.get(entry.name, rates.get(QuotaLevel.COLLECTION)):
            yield RateLimit(f"{database}/{entry.name}", rate)
        if rate := rates.get(QuotaLevel.PARTITION):
            known = entry.partitions.keys() & _partitions(request)
            yield from (RateLimit(f"{database}/{entry.name}/{partition}", rate) for partition in sorted(known))


def _partitions(request: Any) -> tuple[str, ...]:
    """Those that the request names; rows without one go to the default one."""
    if isinstance(request, InsertRequest | DeleteRequest):
        return (request.partition or DEFAULT_PARTITION,)
    return tuple(getattr(request, "partitions", ()))


def _amount(request: Any) -> float:
    """In the unit of the request's quota."""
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
