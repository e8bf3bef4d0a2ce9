"""Named system-wide limits. Limits that Milvus also has use Milvus's values."""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

# --- the wire -------------------------------------------------------------------------------------------------------
REQUEST_BYTES_MAX: Final = 64 * MIB
RESPONSE_BYTES_MAX: Final = 256 * MIB
OUTPUT_BYTES_MAX: Final = 100 * MIB
INTERNAL_MESSAGE_BYTES_MAX: Final = 512 * MIB
INTERNAL_CALLS_MAX: Final = 4096

# --- schema ---------------------------------------------------------------------------------------------------------
NAME_LENGTH_MAX: Final = 255
FIELD_COUNT_MAX: Final = 64
VECTOR_FIELD_COUNT_MAX: Final = 10
SHARD_COUNT_MAX: Final = 16
REPLICA_COUNT_MAX: Final = 1024
PARTITION_COUNT_MAX: Final = 1024
DIMENSION_MIN: Final = 2
DIMENSION_MAX: Final = 32768
VARCHAR_BYTES_MAX: Final = 65535
TEXT_BYTES_MAX: Final = REQUEST_BYTES_MAX
"""Also applies to imports: a text too large for a request is not accepted from a file either."""
ARRAY_CAPACITY_MAX: Final = 4096
JSON_BYTES_MAX: Final = 65536
JSON_DEPTH_MAX: Final = 256
"""Nesting levels in a JSON value, and steps in a path into one."""
GEOMETRY_DEPTH_MAX: Final = 64
FILLED_BYTES_MAX: Final = 512 * MIB
"""Nulls and defaults that the server fills in for one write."""
COLLECTION_COUNT_MAX: Final = 65536
DATABASE_COUNT_MAX: Final = 64
USER_COUNT_MAX: Final = 100
ROLE_COUNT_MAX: Final = 10
"""Includes the two built-in roles."""

# --- requests -------------------------------------------------------------------------------------------------------
TOP_K_MAX: Final = 16384
QUERY_COUNT_MAX: Final = 16384
SUB_SEARCH_COUNT_MAX: Final = 1024
TYPO_WORD_COUNT_MAX: Final = 8
"""The unknown words of one text for which `correct_typos` tries spellings."""
TYPO_TEXT_COUNT_MAX: Final = 1024
TYPO_CHARACTERS_MAX: Final = 1 << 18
"""The texts of a call with `correct_typos`, and their total length. Each counts once for every BM25 search."""
RESULT_WINDOW_MAX: Final = 16384
LARGE_TOP_K_MAX: Final = 1_000_000
"""Replaces `TOP_K_MAX` and `RESULT_WINDOW_MAX` in a collection with `query_mode=large_topk`."""
QUERY_GROUP_COUNT_MAX: Final = 1_000_000
PATH_COUNT_MAX: Final = 64
"""Dynamic keys and JSON paths in the groups and aggregates of one read. Each is a pass over the documents."""
NAMED_COLLECTION_COUNT_MAX: Final = 65_536
"""The collections that one call flushes or describes."""
SORT_KEY_COUNT_MAX: Final = 1024
AGGREGATE_COUNT_MAX: Final = 1024
"""Aggregates of a query, or metrics of all levels of a search aggregation."""
PREDICATE_COUNT_MAX: Final = 65536
"""In the filter of a read. The event loop passes over them a few times for each segment."""
OUTPUT_FIELD_COUNT_MAX: Final = 16384
READ_OPTION_BYTES_MAX: Final = 4 * MIB
"""All of a read but its queries, filter and template values. It holds JSON, which is parsed in single calls."""

# --- log and growing data -------------------------------------------------------------------------------------------
LOG_BATCH_BYTES_MAX: Final = 16 * MIB
LOG_BATCH_RECORDS_MAX: Final = 1024
LOG_FILE_BYTES_MAX: Final = 64 * MIB
LOG_FRAME_BYTES_MAX: Final = 512 * MIB
PENDING_WRITES_MAX: Final = 1024
PENDING_WRITE_BYTES_MAX: Final = 256 * MIB

# --- coordinator ----------------------------------------------------------------------------------------------------
META_TRANSACTION_OPERATIONS_MAX: Final = 120
"""Below etcd's limit of 128, leaving headroom for operations that a store adds itself."""
META_VALUE_BYTES_MAX: Final = 1 * MIB
REASON_LENGTH_MAX: Final = 4096
"""Characters of a job's failure reason that are stored. It may quote input files, so it can have any length."""
TIMESTAMP_WINDOW_MS: Final = 3000

OPEN_SHARDS_MAX: Final = 1024
"""The default of the setting `segment.open_shards_max`."""
