"""Property keys, and those of Milvus that have no effect here: the rejected ones and the harmless ones.

Every other key of Milvus is honoured, which `tests/nodes/proxy/test_properties.py` checks. Keys that Milvus does not
know are stored and returned, as it does.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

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


def is_enabled(properties: Mapping[str, str], key: str, *, default: bool = False) -> bool:
    """Return a boolean property. A missing one, or an invalid one that an earlier release stored, has the default."""
    return {"true": True, "false": False}.get(properties.get(key, "").lower(), default)
