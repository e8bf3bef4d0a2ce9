"""Refuses a write that would remove or reveal a row only because it has the key of another row.

A record names keys and partitions, so it cannot tell the rows of one key in one partition apart. Where an insert
replaces nothing, a key's newest row with each value of the partition key is *current*, and its others are outdated.
A delete by filter may remove outdated rows unasked, but no current one. The property `primary_key.unique` turns the
checks off: it either rules such rows out, or asks for Milvus's behaviour.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from elanus.base.chunked_numpy import distinct
from elanus.base.errors import abbreviate
from elanus.model.columns import Column, to_arrow
from elanus.model.errors import BadParameterError
from elanus.model.properties import UNIQUE_KEYS_PROPERTY
from elanus.model.reads import PARTITION_IDS_ID, QueryResult, ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.proxy.collection_info import CollectionEntry

_WAY_OUT: Final = f"or set the property {UNIQUE_KEYS_PROPERTY} to false for Milvus's behaviour"


def has_repeats(keys: Column) -> bool:
    """Return whether the column contains a duplicate key."""
    if len(keys) < 2:
        return False
    if isinstance(keys.values, np.ndarray):
        return len(distinct(keys.values)) < len(keys)
    return int(pc.count_distinct(keys.values).as_py()) < len(keys)


def may_repeat_keys(entry: CollectionEntry) -> bool:
    """Return whether a key may have several rows in one partition, although nobody has asked for that."""
    is_chosen = UNIQUE_KEYS_PROPERTY in entry.view.description.properties
    return not (is_chosen or entry.replaces_keys or entry.primary.auto_id)


def list_each_row(entry: CollectionEntry, read: ShardRead) -> ShardRead:
    """Return the read that lists every matching row, with its partition and its partition key."""
    field_ids = () if entry.partition_key is None else (entry.partition_key.field_id,)
    return replace(read, output_field_ids=field_ids, with_partitions=True, with_repeated_keys=True)


def list_rows_of_keys(entry: CollectionEntry, keys: Column, partition_ids: tuple[int, ...] | None) -> ShardRead:
    """Return the Strong read of every row with one of these keys."""
    read = ShardRead(
        vchannel="",
        level=ConsistencyLevel.STRONG,
        partition_ids=partition_ids,
        filter=f"{entry.primary.name} in {{keys}}",
        templates={"keys": keys.values.tolist()},
    )
    return list_each_row(entry, read)


def check_current_rows_match(entry: CollectionEntry, matches: QueryResult, stored: QueryResult) -> None:
    """Raise BadParameterError if deleting the keys of one shard's `matches` would remove another current row.

    `stored` has the rows of some of those keys. The delete spares those that were written after it read `matches`.
    """
    if stored.keys is None or not has_repeats(stored.keys):
        return
    matched, others = _to_table(entry, matches), _to_table(entry, stored)
    others = others.filter(pc.field("timestamp") <= matches.read_timestamp)
    others = others.join(matched, ["key", "partition"], join_type="left semi", use_threads=False)
    owners = ["key", "partition", "tenant"]
    current = others.group_by(owners, use_threads=False).aggregate([("timestamp", "max")])
    lost = current.join(matched, [*owners, "timestamp_max"], [*owners, "timestamp"], "left anti", use_threads=False)
    if lost.num_rows:
        raise BadParameterError(
            f"a matching row shares the primary key {_spell_least(lost)} with one that does not match, which the "
            f"delete would remove too: give those rows distinct keys, delete them all by their ids, {_WAY_OUT}"
        )


def check_one_tenant(entry: CollectionEntry, stored: QueryResult) -> None:
    """Raise BadParameterError if a key of the `stored` rows has several values of the partition key."""
    if stored.keys is None or not has_repeats(stored.keys):
        return
    counts = _to_table(entry, stored).group_by("key", use_threads=False).aggregate([("tenant", "count_distinct")])
    shared = counts.filter(pc.field("tenant_count_distinct") > 1)
    if shared.num_rows:
        raise BadParameterError(
            f"the primary key {_spell_least(shared)} has rows with several values of the partition key, which the "
            f"upsert would merge into one: give those rows distinct keys, upsert a whole row, {_WAY_OUT}"
        )


def _to_table(entry: CollectionEntry, rows: QueryResult) -> pa.Table:
    """Return the answer to a read of `list_each_row`. Without a partition key, all rows have one tenant."""
    assert rows.keys is not None
    field = entry.partition_key
    tenants = np.zeros(rows.row_count, np.int8) if field is None else to_arrow(rows.fields[field.field_id])
    partitions = to_arrow(rows.fields[PARTITION_IDS_ID])
    return pa.table(
        {"key": to_arrow(rows.keys), "partition": partitions, "tenant": tenants, "timestamp": rows.timestamps}
    )


def _spell_least(rows: pa.Table) -> str:
    return abbreviate(repr(pc.min(rows["key"]).as_py()))
