"""A proxy's cached view of a collection, indexed for the lookups that requests need.

An entry is immutable. When the collection changes, a new entry replaces it, which also discards its cached
plans.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from typing import Any, Final, NamedTuple, NewType

from elanus.base.limits import LARGE_TOP_K_MAX, RESULT_WINDOW_MAX
from elanus.base.lru import LruCache
from elanus.functions.contract import Services
from elanus.functions.schema_functions import SchemaFunctions
from elanus.model.errors import CollectionNotLoadedError, PartitionNotLoadedError, RequestError
from elanus.model.history import ReaderLease
from elanus.model.index import CastPath, IndexDefinition
from elanus.model.properties import (
    LARGE_TOP_K,
    QUERY_MODE_PROPERTY,
    STABLE_KEYS_PROPERTY,
    UNIQUE_KEYS_PROPERTY,
    is_enabled,
)
from elanus.model.schema import TTL_FIELD_PROPERTY, CollectionSchema
from elanus.model.ttl import Expiry, expire_before, ttl_ms
from elanus.nodes.protocols.contracts import CollectionView, ShardRoute
from elanus.nodes.proxy.row_guard import RowGuard, guarded_routes
from elanus.quotas.rates import RATE_LIMIT_PROPERTIES
from elanus.rows.rules import RowRules

PLAN_COUNT_MAX: Final = 256
LEASE_COUNT_MAX: Final = 128
PARTITION_NAMED_TEXT: Final = "not support manually specifying the partition names if partition key mode is used"
IGNORED_KEY_COUNT_MAX: Final = 32
IGNORED_KEY_LENGTH_MAX: Final = 64


class ReadPin(NamedTuple):
    """The timestamp of a long read, the time at which it evaluates the TTL, and its `ShardRead.retained_from`."""

    timestamp: int
    time_ms: int
    retained_from: int
    is_first_page: bool


class CollectionEntry(RowRules):
    """One cached collection. `plans` caches plans by the shape of their requests; add with `remember_plan`."""

    __slots__ = (
        "_ignored",
        "casts",
        "checks_plans",
        "collection_id",
        "denied",
        "functions",
        "guard",
        "has_limits",
        "has_stable_keys",
        "has_ttl",
        "has_unique_keys",
        "indexes",
        "is_loaded",
        "is_protected",
        "leases",
        "name",
        "partitions",
        "pin",
        "plans",
        "readable_partition_ids",
        "replaces_keys",
        "services",
        "shards",
        "ttl_field_id",
        "ttl_ms",
        "view",
        "window_max",
    )

    def __init__(self, view: CollectionView, services: Services, *, checks_plans: bool) -> None:
        description = view.description
        super().__init__(description.schema, description.properties, services.limits)
        self.view = view
        self.services = services
        self.functions = SchemaFunctions(description.schema, services)
        self.name = description.name
        self.collection_id = description.collection_id
        self.partitions: Mapping[str, int] = {info.name: info.partition_id for info in description.partitions}
        self.shards: Sequence[ShardRoute] = view.shards
        self.indexes: Mapping[int, IndexDefinition] = {index.field_id: index for index in view.indexes}
        self.casts = _casts(view.indexes, self.schema)
        self.is_loaded = view.loaded_partition_ids is not None
        loaded = view.loaded_partition_ids or ()
        whole = set(self.partitions.values()) <= set(loaded)
        self.readable_partition_ids: tuple[int, ...] | None = None if whole else tuple(loaded)
        self.ttl_ms = ttl_ms(description.properties)
        ttl_field = self.fields.get(description.properties.get(TTL_FIELD_PROPERTY, ""))
        self.ttl_field_id = 0 if ttl_field is None else ttl_field.field_id
        self.has_ttl = bool(self.ttl_ms or self.ttl_field_id)
        self.has_unique_keys = is_enabled(description.properties, UNIQUE_KEYS_PROPERTY)
        self.replaces_keys = self.has_unique_keys or view.replaces_in_partition
        """Whether an insert replaces the rows with its keys, within `upsert_scope`."""
        self.has_stable_keys = self.primary.auto_id and is_enabled(description.properties, STABLE_KEYS_PROPERTY)
        self.denied = view.denied
        self.is_protected = self.schema.is_protected
        self.guard: RowGuard | None = None
        """Set in the copy that one request on a protected collection uses (`row_security`)."""
        self.pin: ReadPin | None = None
        """Set in the copy that one page of a long read uses (`reads.pinned`)."""
        self.leases: deque[ReaderLease] = deque(maxlen=LEASE_COUNT_MAX)
        """The leases that this proxy knows of. What ends one early also replaces the entry."""
        is_large = description.properties.get(QUERY_MODE_PROPERTY) == LARGE_TOP_K
        self.window_max = LARGE_TOP_K_MAX if is_large else RESULT_WINDOW_MAX
        """The largest offset + limit of a search or query."""
        has_rates = not RATE_LIMIT_PROPERTIES.isdisjoint(description.properties)
        self.has_limits = bool(view.denied or description.full_partition_ids or has_rates)
        self.plans: LruCache[Any, Any] = LruCache(PLAN_COUNT_MAX)
        self.checks_plans = checks_plans
        """Whether each cached plan is compared with a fresh one."""
        self._ignored: set[tuple[str, str]] = set()

    def guarded(self, guard: RowGuard) -> CollectionEntry:
        """Return a copy through whose shards only the guard's rows can be read. It shares the cached plans."""
        entry = copy(self)
        entry.guard, entry.shards = guard, guarded_routes(self.view.shards, guard)
        return entry

    def pinned(self, pin: ReadPin) -> CollectionEntry:
        """Return a copy whose reads are those of one page at a timestamp. It shares the cached plans."""
        entry = copy(self)
        entry.pin = pin
        return entry

    def warn_of_ignored(self, call: str, index_type: str, keys: Iterable[str]) -> None:
        """Log parameters that the index type does not use, once each. Milvus ignores them too, so they are accepted."""
        for key in keys:
            name = key[:IGNORED_KEY_LENGTH_MAX]
            if (call, name) not in self._ignored and len(self._ignored) < IGNORED_KEY_COUNT_MAX:
                self._ignored.add((call, name))
                self.services.events.warning(
                    "parameter.ignored", call=call, collection=self.name, index_type=index_type, parameter=name
                )

    def remember_plan(self, key: Any, plan: Any) -> None:
        """Cache a plan, evicting the oldest if the cache is full."""
        self.plans.put(key, plan)

    def upsert_scope(self, partition_id: int) -> int:
        """Return the partition in which a write to this one replaces rows; 0 means all."""
        return 0 if self.has_unique_keys else partition_id

    def expire_before(self, now_ms: int) -> int:
        """Return the timestamp below which rows have expired, or 0 without a TTL."""
        return expire_before(self.ttl_ms, now_ms)

    def expiry(self, now_ms: int) -> Expiry | None:
        """Return the per-row expiry condition, or None if the collection has no TTL field."""
        return Expiry(self.ttl_field_id, now_ms * 1000) if self.ttl_field_id else None

    def require_loaded(self, action: str) -> None:
        """Raise CollectionNotLoadedError for `action` ("search", "query", …) unless the collection is loaded."""
        if not self.is_loaded:
            raise CollectionNotLoadedError(self.name, prefix=f"failed to {action}")

    def require_partitions(self, partition_ids: Sequence[int] | None, action: str) -> None:
        """Raise CollectionNotLoadedError or PartitionNotLoadedError unless these partitions (None: all) are loaded."""
        self.require_loaded(action)
        if self.readable_partition_ids is None:
            return
        loaded = set(self.readable_partition_ids)
        for name, partition_id in self.partitions.items():
            if partition_id not in loaded and (partition_ids is None or partition_id in partition_ids):
                raise PartitionNotLoadedError(name, prefix=f"failed to {action}")

    def check_partitions(self, names: Sequence[str]) -> None:
        """Reject unknown partition names. Called before `require_loaded`, because Milvus reports this error first."""
        unknown = next((name for name in names if name not in self.partitions), None)
        if unknown is not None and self.partition_key is None:
            raise UnknownPartitionNameError(unknown)

    def partitions_to_read(self, names: Sequence[str], action: str) -> tuple[int, ...] | None:
        """Return the ids of the loaded partitions that a read covers, or None for the whole collection."""
        if not names:
            return self.readable_partition_ids
        if self.partition_key is not None:
            raise RequestError(PARTITION_NAMED_TEXT)
        unknown = next((name for name in names if name not in self.partitions), None)
        if unknown is not None:
            raise UnknownPartitionNameError(unknown)
        ids = tuple(dict.fromkeys(self.partitions[name] for name in names))
        readable = self.readable_partition_ids
        if readable is not None and not set(ids) <= set(readable):
            missing = next(name for name in names if self.partitions[name] not in readable)
            raise PartitionNotLoadedError(missing, prefix=f"failed to {action}")
        return ids


AdmittedEntry = NewType("AdmittedEntry", CollectionEntry)
"""A collection as one request may use it. It comes from admission, and whatever reads rows accepts nothing else."""


class UnknownPartitionNameError(RequestError):
    """An unknown partition in a read. Milvus uses code 1100 here, but 200 in other calls."""

    def __init__(self, name: str) -> None:
        super().__init__(f"partition name {name} not found")


def _casts(indexes: Sequence[IndexDefinition], schema: CollectionSchema) -> tuple[CastPath, ...]:
    """Return the JSON paths whose strings compare as numbers because they have an index with a cast function.

    Milvus casts only indexed rows; here the cast also applies to rows that are not yet indexed.
    """
    fields = {field.field_id: field for field in schema.fields}
    casting = (index for index in indexes if index.casts_texts)
    return tuple(CastPath(index.field_id, index.document_path(fields[index.field_id])) for index in casting)
