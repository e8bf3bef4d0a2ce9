"""Declares every property once: where it has an effect, its parser, its default, and whether it protects data.

Validation (`nodes.proxy.ddl.properties`), the warnings (`model.protections`) and the reference page follow from
`PROPERTIES`. Every other key of Milvus is `REJECTED` or `HARMLESS`, which `tests/nodes/proxy/test_properties.py`
checks. Keys that Milvus does not know are stored and returned, as it does.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Flag, auto
from typing import Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from elanus.base.parse_int import parse_int64
from elanus.model.errors import BadParameterError
from elanus.model.history import HISTORY_PROPERTY, check_history
from elanus.model.index import MMAP, WARMUP, WARMUP_DEFAULTS, Warmup, is_warmup
from elanus.model.recall import TARGET_RECALL, parse_target
from elanus.model.schema import (
    ANALYZER_PARAMS,
    CONSISTENCY_PROPERTY,
    DYNAMIC_FIELD_PROPERTY,
    ENABLE_ANALYZER,
    MULTI_ANALYZER_PARAMS,
    TTL_FIELD_PROPERTY,
    TTL_PROPERTY,
)
from elanus.model.types import ConsistencyLevel

AUTO_COMPACTION_PROPERTY: Final = "collection.autocompaction.enabled"
SUPPLIED_OUTPUTS_PROPERTY: Final = "collection.function.allowInsertNonBM25FunctionOutputs"
SKIP_FUNCTION_CHECK_PROPERTY: Final = "disable_func_runtime_check"
DEFAULT_INDEXES_PROPERTY: Final = "default_indexes.enabled"
DESCRIPTION_PROPERTY: Final = "collection.description"
QUERY_MODE_PROPERTY: Final = "query_mode"
LARGE_TOP_K: Final = "large_topk"
UNIQUE_KEYS_PROPERTY: Final = "primary_key.unique"
STABLE_KEYS_PROPERTY: Final = "primary_key.stable"
DELETION_PROTECTION_PROPERTY: Final = "deletion_protection"
ROW_SECURITY_PROPERTY: Final = "rls.enabled"
ROW_SECURITY_FORCED_PROPERTY: Final = "rls.force"
ROW_SECURITY_PROPERTIES: Final = (ROW_SECURITY_PROPERTY, ROW_SECURITY_FORCED_PROPERTY)
ALLOW_INSERT_AUTO_ID_PROPERTY: Final = "allow_insert_auto_id"
TIMEZONE_PROPERTY: Final = "timezone"
DEFAULT_TIMEZONE: Final = "UTC"
ISOLATION_PROPERTY: Final = "partitionkey.isolation"
MAX_COLLECTIONS: Final = "database.max.collections"
FIELD_DESCRIPTION_PROPERTY: Final = "field.description"
CAPACITY_PROPERTY: Final = "max_capacity"
LENGTH_PROPERTY: Final = "max_length"
INSERT_RATE_PROPERTY: Final = "collection.insertRate.max.mb"
UPSERT_RATE_PROPERTY: Final = "collection.upsertRate.max.mb"
DELETE_RATE_PROPERTY: Final = "collection.deleteRate.max.mb"
IMPORT_RATE_PROPERTY: Final = "collection.bulkLoadRate.max.mb"
SEARCH_RATE_PROPERTY: Final = "collection.searchRate.max.vps"
QUERY_RATE_PROPERTY: Final = "collection.queryRate.max.qps"
DATABASE_QUOTA_PROPERTY: Final = "database.diskQuota.mb"
COLLECTION_QUOTA_PROPERTY: Final = "collection.diskProtection.diskQuota.mb"
PARTITION_QUOTA_PROPERTY: Final = "partition.diskProtection.diskQuota.mb"
DENIAL_PROPERTY: Final = "database.force.deny."
DENIABLE: Final = ("reading", "writing", "ddl", "collectionDDL", "partitionDDL", "index", "flush", "compaction")
"""The operations that a `DENIAL_PROPERTY` can deny. `ddl` covers all entries after it."""

TTL_S_MAX: Final = 3_155_760_000
BOOLEANS: Final = ("true", "false")
OFF_VALUES: Final = ("", "false", "f", "0")
_UNSET: Final = ("",)
REJECTED: Final[Mapping[str, tuple[str, ...]]] = {
    "cipher.enabled": OFF_VALUES,
    "cipher.ezID": _UNSET,
    "cipher.key": _UNSET,
    "collection.external_source": _UNSET,
    "collection.insert.idempotency.enabled": OFF_VALUES,
    "collection.shardNum": _UNSET,
    "collection.shardSplitMode": ("", "manual"),
    "namespace.enabled": OFF_VALUES,
    "namespace.mode": _UNSET,
    "namespace.sharding.enabled": OFF_VALUES,
    "replicate.endTS": _UNSET,
    "replicate.id": _UNSET,
}
"""Keys of features that Elanus lacks, each with the lowercase values that leave the feature off."""

HARMLESS: Final[Mapping[str, str]] = {
    **dict.fromkeys(
        (
            "collection.bulkLoadRate.min.mb",
            "collection.deleteRate.min.mb",
            "collection.insertRate.min.mb",
            "collection.upsertRate.min.mb",
            "collection.queryRate.min.qps",
            "collection.searchRate.min.vps",
        ),
        "the floor to which Milvus lowers a rate limit under load; Elanus never lowers one",
    ),
    "collection.external_spec": "only describes an external source, which is rejected",
    **dict.fromkeys(("collection.on.truncating", "max_field_id"), "Milvus's own bookkeeping"),
    **dict.fromkeys(
        ("field.skipLoad", "lazyload.enabled"),
        "saves memory in Milvus; here columns are mapped and decoded on first use, and all fields stay readable",
    ),
    **dict.fromkeys(
        ("index.nonEncoding", "indexoffsetcache.enabled", "local_format"),
        "chooses among Milvus's file or memory layouts, and changes no result",
    ),
    "load_priority": "orders loads, and changes no result",
}
"""Keys that are stored without effect, with the reason why that does no harm."""


class Level(Flag):
    """What a property can be set on."""

    DATABASE = auto()
    COLLECTION = auto()
    FIELD = auto()
    INDEX = auto()


@dataclass(frozen=True, slots=True)
class Property:
    """One property, which has an effect on `levels`. `effect` is its text on the reference page.

    `parse` takes the key and the text, and raises BadParameterError for an invalid one. Such a text is refused on the
    levels `checked_on` (None: `levels`). Elsewhere it is stored, as in Milvus, and counts as `default`.
    """

    key: str
    levels: Level
    parse: Callable[[str, str], Any]
    default: Any
    effect: str
    checked_on: Level | None = None
    is_protective: bool = False
    """It guards data, or denies or limits calls. So a value without effect gets a warning."""
    refuses_near_misses: bool = False
    needs_release: bool = False
    """It cannot change while the collection is loaded."""

    def read(self, properties: Mapping[str, str]) -> Any:
        """Return the value in effect."""
        if self.key in properties:
            with suppress(BadParameterError):
                return self.parse(self.key, properties[self.key])
        return self.default

    def is_checked_on(self, level: Level) -> bool:
        return level in (self.levels if self.checked_on is None else self.checked_on)


# --- parsers --------------------------------------------------------------------------------------------------------
def _invalid(key: str, text: str, expected: str) -> BadParameterError:
    return BadParameterError(f"invalid {key} value: {text}, expected: {expected}")


def _parse_text(key: str, text: str) -> str:
    return text


def _parse_boolean(key: str, text: str) -> bool:
    if text.lower() not in BOOLEANS:
        raise _invalid(key, text, "true, false")
    return text.lower() == "true"


def _parse_denial(key: str, text: str) -> bool:
    return text.lower() not in OFF_VALUES and _parse_boolean(key, text)


def _parse_count(key: str, text: str) -> int:
    count = parse_int64(text)
    if count is None or count < 0:
        raise _invalid(key, text, "a whole number")
    return count


def parse_limit(key: str, text: str) -> float | None:
    """Return a rate or a quota, or None for a negative or infinite one, which is no limit."""
    try:
        limit = float(text)
    except ValueError:
        limit = math.nan
    if math.isnan(limit):
        raise _invalid(key, text, "a number")
    return limit if 0 <= limit < math.inf else None


def _parse_ttl(key: str, text: str) -> int:
    try:
        seconds = int(text)
    except ValueError:
        raise BadParameterError(f"collection TTL is not a valid positive integer, but got {text}") from None
    if not -1 <= seconds <= TTL_S_MAX:
        raise BadParameterError(f"collection TTL is out of range, expect [-1, {TTL_S_MAX}], but got {seconds}")
    return max(0, seconds)


def _parse_history(key: str, text: str) -> int:
    check_history({key: text})
    return int(text)


def _parse_recall(key: str, text: str) -> float:
    return parse_target(text)


def _parse_timezone(key: str, text: str) -> str:
    try:
        ZoneInfo(text)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise BadParameterError(f"unknown or invalid IANA Time Zone ID: {text}") from None
    return text


def _parse_query_mode(key: str, text: str) -> str:
    if key != QUERY_MODE_PROPERTY or text not in ("", LARGE_TOP_K):
        raise BadParameterError(f"invalid property {key}={text}, expected: {QUERY_MODE_PROPERTY}={LARGE_TOP_K}")
    return text


def _parse_warmup(key: str, text: str) -> Warmup:
    if not is_warmup(text):
        raise _invalid(key, text, ", ".join(Warmup))
    return Warmup(text.lower())


def _parse_consistency(key: str, text: str) -> ConsistencyLevel:
    level = ConsistencyLevel.named(text)
    if level is None:
        raise BadParameterError(f"invalid consistency level: {text}")
    return level


# --- the table ------------------------------------------------------------------------------------------------------
_DATABASE: Final = Level.DATABASE
_COLLECTION: Final = Level.COLLECTION
_BOTH: Final = Level.DATABASE | Level.COLLECTION
_NOWHERE: Final = Level(0)


def _switch(key: str, effect: str, *, default: bool | None = False) -> Property:
    return Property(key, _COLLECTION, _parse_boolean, default, effect)


def _guard(key: str, effect: str) -> Property:
    return Property(key, _COLLECTION, _parse_boolean, False, effect, is_protective=True, refuses_near_misses=True)


def _limit(key: str, level: Level, effect: str) -> Property:
    return Property(key, level, parse_limit, None, effect, checked_on=_NOWHERE, is_protective=True)


def _declare_rows() -> Iterator[Property]:
    expire = "[expire](../guides/writes.md#expire-rows)"
    yield Property(
        TTL_PROPERTY,
        _COLLECTION,
        _parse_ttl,
        0,
        f"Rows {expire} this long after they were written.",
        is_protective=True,
    )
    effect = f"Each row expires at the time in this TIMESTAMPTZ field. It excludes `{TTL_PROPERTY}`."
    yield Property(TTL_FIELD_PROPERTY, _COLLECTION, _parse_text, "", effect, is_protective=True)
    effect = (
        "How long earlier states can be [restored and read](../guides/undo.md), also after a drop; at most ten years. "
        "A database's is the default of its collections, which 0 turns off."
    )
    yield Property(HISTORY_PROPERTY, _BOTH, _parse_history, 0, effect, is_protective=True, refuses_near_misses=True)
    yield _guard(
        STABLE_KEYS_PROPERTY,
        "`true` makes every upsert [keep a row's automatic key](../guides/writes.md#failures-and-edge-cases). Upserts "
        "then need the collection loaded.",
    )
    effect = (
        "Where an insert [replaces the row with its key](../guides/writes.md#unique-keys). Unset: in the partition "
        "that it writes to. `false`: nowhere. `true`: in all partitions, which can be set only while the collection is "
        "empty."
    )
    yield Property(
        UNIQUE_KEYS_PROPERTY, _COLLECTION, _parse_boolean, None, effect, is_protective=True, refuses_near_misses=True
    )
    yield _guard(
        ROW_SECURITY_PROPERTY,
        "`true` applies the [row policies](../guides/row-security.md) to every read and write. A policy can be "
        "created only once this is set, to either value.",
    )
    yield _guard(ROW_SECURITY_FORCED_PROPERTY, f"`true` forbids `skip_rls`. It needs `{ROW_SECURITY_PROPERTY}`.")
    yield _guard(
        DELETION_PROTECTION_PROPERTY,
        "`true` [refuses](../guides/writes.md#prevent-a-drop) to drop or truncate the collection, or to drop one of "
        "its partitions or fields.",
    )
    yield _switch(ALLOW_INSERT_AUTO_ID_PROPERTY, "Lets clients supply primary keys although `auto_id` is on.")
    yield _switch(
        SUPPLIED_OUTPUTS_PROPERTY,
        "`true` lets a write or bulk import supply a function's output for all its rows, except BM25's. An embedding "
        "may be null. pymilvus rejects such rows itself, so use REST or a bulk import.",
    )
    effect = "The IANA time zone for timestamps without an offset. A database's is the default of new collections."
    yield Property(TIMEZONE_PROPERTY, _BOTH, _parse_timezone, DEFAULT_TIMEZONE, effect)


def _declare_reads() -> Iterator[Property]:
    effect = (
        "The [mean recall](../guides/recall.md#ask-for-a-recall) of searches that set no `ef` or `nprobe`, above 0 and "
        "at most 1."
    )
    yield Property(TARGET_RECALL, _COLLECTION, _parse_recall, None, effect)
    effect = (
        f"`{LARGE_TOP_K}` [raises](../guides/vector-search.md#read-more-than-16384-hits) the largest `offset` + "
        "`limit` to 1,000,000."
    )
    yield Property(QUERY_MODE_PROPERTY, _COLLECTION, _parse_query_mode, "", effect)
    yield Property(
        CONSISTENCY_PROPERTY, _COLLECTION, _parse_consistency, None, "Changes the default consistency level."
    )
    yield _switch(ISOLATION_PROPERTY, "`true` makes every search name one value of the partition key.")


def _declare_schema() -> Iterator[Property]:
    yield _switch(DYNAMIC_FIELD_PROPERTY, "Adds or drops the dynamic field.", default=None)
    yield Property(DESCRIPTION_PROPERTY, _COLLECTION, _parse_text, None, "Changes the description.")
    yield _switch(SKIP_FUNCTION_CHECK_PROPERTY, "`true` skips the test call of the model when a function is added.")
    yield Property(FIELD_DESCRIPTION_PROPERTY, Level.FIELD, _parse_text, None, "Changes the description.")
    # Their bounds depend on the field.
    yield Property(LENGTH_PROPERTY, Level.FIELD, _parse_text, None, "The most bytes of a string.")
    yield Property(CAPACITY_PROPERTY, Level.FIELD, _parse_text, None, "The most elements of an array.")
    unused = "unless the field has text match, or is the input of a BM25 or MinHash function"
    yield Property(ENABLE_ANALYZER, Level.FIELD, _parse_boolean, None, f"Gives a text field an analyzer, {unused}.")
    yield Property(ANALYZER_PARAMS, Level.FIELD, _parse_text, None, "That analyzer, as JSON.")
    yield Property(MULTI_ANALYZER_PARAMS, Level.FIELD, _parse_text, None, "An analyzer for each language, as JSON.")


def _declare_storage() -> Iterator[Property]:
    yield _switch(
        DEFAULT_INDEXES_PROPERTY,
        "`false` removes the [default indexes](../guides/indexes.md#default-indexes) of scalar fields.",
        default=True,
    )
    yield _switch(
        AUTO_COMPACTION_PROPERTY,
        "`false` stops automatic compaction, so deleted and expired rows keep their space. `compact()` still works.",
        default=True,
    )
    parts = Level.FIELD | Level.INDEX
    effect = "`false` holds the data in memory instead of mapping it."
    yield Property(MMAP, _COLLECTION | parts, _parse_boolean, True, effect, needs_release=True)
    effect = (
        "[When a query node fetches](../guides/cache.md#warmup) these files: `sync` (the load waits), `async` (soon "
        "after) or `disable` (on first use). A failover never waits."
    )
    for key, default in sorted(WARMUP_DEFAULTS.items(), key=lambda pair: pair[1] is not Warmup.SYNC):
        yield Property(key, _COLLECTION, _parse_warmup, default, effect, needs_release=True)
    yield Property(WARMUP, parts, _parse_warmup, None, "Overrides the collection's warmup.", needs_release=True)
    effect = "None; it is [harmless](compatibility.md#harmless-options)."
    yield Property("lazyload.enabled", _COLLECTION, _parse_boolean, False, effect, needs_release=True)
    yield Property("indexoffsetcache.enabled", Level.INDEX, _parse_boolean, False, effect)
    replicas = "[replicas](../guides/operate-cluster.md#replicas-and-resource-groups)"
    for scope, level, effect in (
        ("collection", _COLLECTION, f"The default {replicas}. A change applies to a loaded collection at once."),
        ("database", _DATABASE, f"The default {replicas} of its collections."),
    ):
        yield Property(f"{scope}.replica.number", level, _parse_count, None, effect, checked_on=_BOTH)
        yield Property(f"{scope}.resource_groups", level, _parse_text, None, effect)


def _declare_limits() -> Iterator[Property]:
    for key in (INSERT_RATE_PROPERTY, UPSERT_RATE_PROPERTY, DELETE_RATE_PROPERTY, IMPORT_RATE_PROPERTY):
        yield _limit(key, _COLLECTION, "[Rate limits](../guides/quotas.md) in MB per second; 0 rejects all.")
    for key in (SEARCH_RATE_PROPERTY, QUERY_RATE_PROPERTY):
        yield _limit(key, _COLLECTION, "Query vectors, and queries, per second.")
    for key in (COLLECTION_QUOTA_PROPERTY, PARTITION_QUOTA_PROPERTY):
        yield _limit(key, _COLLECTION, "The disk quota of the collection, or of each partition.")
    yield _limit(DATABASE_QUOTA_PROPERTY, _DATABASE, "The disk quota of all its collections.")
    effect = "The most collections that it may have."
    yield Property(MAX_COLLECTIONS, _DATABASE, _parse_count, None, effect, checked_on=_BOTH, is_protective=True)
    effect = "`true` rejects those calls. As in Milvus, so do `1` and `t`, which are stored as `true`."
    for calls in DENIABLE:
        key = DENIAL_PROPERTY + calls
        yield Property(key, _DATABASE, _parse_denial, False, effect, checked_on=_NOWHERE, is_protective=True)


PROPERTIES: Final[Mapping[str, Property]] = {
    declared.key: declared
    for declare in (_declare_rows, _declare_reads, _declare_schema, _declare_storage, _declare_limits)
    for declared in declare()
}


def list_keys(level: Level) -> frozenset[str]:
    """Return the keys that can be altered on a level."""
    return frozenset(key for key, declared in PROPERTIES.items() if level in declared.levels)


def check_values(properties: Mapping[str, str], level: Level) -> None:
    """Raise BadParameterError for an invalid value that is refused on this level."""
    for key, text in properties.items():
        # Milvus finds this one key in any case, and then refuses all but its own.
        declared = PROPERTIES.get(QUERY_MODE_PROPERTY if key.lower() == QUERY_MODE_PROPERTY else key)
        if declared is not None and declared.is_checked_on(level):
            declared.parse(key, text)


def normalize_denials(properties: Mapping[str, str]) -> dict[str, str]:
    """Return a database's new properties, with `true` for Milvus's other spellings of it.

    Readers go by `true` alone, so that an upgrade does not put into effect what an earlier release ignored.
    """
    denial_keys = {DENIAL_PROPERTY + calls for calls in DENIABLE}
    return {key: "true" if key in denial_keys and text in ("1", "t", "T") else text for key, text in properties.items()}


def read_property(properties: Mapping[str, str], key: str) -> Any:
    """Return the value in effect of a declared property."""
    return PROPERTIES[key].read(properties)


def history_ms(collection: Mapping[str, str], database: Mapping[str, str]) -> int:
    """Return how long a collection's history is retained, given its properties and its database's; 0 if it is off."""
    seconds: int = read_property(collection if HISTORY_PROPERTY in collection else database, HISTORY_PROPERTY)
    return 1000 * seconds


def is_enabled(properties: Mapping[str, str], key: str, *, default: bool | None = None) -> bool:
    """Return a boolean property. A missing or invalid one has `default`, or else the declared default."""
    declared = PROPERTIES.get(key) or _switch(key, "")
    if default is not None:
        declared = replace(declared, default=default)
    return declared.read(properties) is True
