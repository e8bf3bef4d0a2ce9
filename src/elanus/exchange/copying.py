"""Copies a collection from one Milvus server to another: schema, partitions, rows and indexes.

A milvus-lite store is served by its own package and so counts as a server.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from elanus.base.errors import ElanusError
from elanus.exchange.client import MilvusServer
from elanus.exchange.reading import read
from elanus.exchange.writing import write
from elanus.model.properties import ROW_SECURITY_PROPERTY, is_enabled
from elanus.model.schema import DEFAULT_PARTITION, CollectionSchema
from elanus.rows.rules import ALLOW_INSERT_AUTO_ID_PROPERTY
from elanus.wire.proto.messages import messages

_NOT_LOADED: Final = "NotLoad"


class CopyError(ElanusError):
    """The collection cannot be copied."""


def copy_collection(source: Any, target: Any, name: str, new_name: str, progress: Callable[[int], None]) -> int:
    """Copy a collection between two pymilvus clients and return the row count.

    Each partition is read as of the time that its copy starts. Primary keys are preserved, and function outputs are
    recomputed.
    """
    if target.has_collection(new_name):
        raise CopyError(f"collection {new_name} already exists: drop it, or name another one with --into")
    if is_enabled(source.describe_collection(name).get("properties", {}), ROW_SECURITY_PROPERTY):
        raise CopyError(f"{name} has row-level security, which a copy of its rows would lose: restore it from a backup")
    old, new = MilvusServer(source), MilvusServer(target)
    schema, _ = old.describe(name)
    count = 0
    with _loaded(source, name):
        _create(old, new, name, new_name, schema)
        for partition in _partitions(source, schema, name):
            if partition not in ("", DEFAULT_PARTITION):
                target.create_partition(new_name, partition)
            reader = read(source, name, columns=_sent_names(schema), partitions=[partition] if partition else [])
            count += write(target, new_name, _count(reader, count, progress), partition=partition).row_count
    if schema.primary.auto_id:
        target.drop_collection_properties(new_name, [ALLOW_INSERT_AUTO_ID_PROPERTY])
    if _copy_indexes(old, new, name, new_name):
        target.load_collection(new_name)
    return count


@contextmanager
def _loaded(source: Any, name: str) -> Iterator[None]:
    """Load the collection if needed, and restore its load state afterwards."""
    if source.get_load_state(name)["state"].name != _NOT_LOADED:
        yield
        return
    source.load_collection(name)
    try:
        yield
    finally:
        source.release_collection(name)


def _create(old: MilvusServer, new: MilvusServer, name: str, new_name: str, schema: CollectionSchema) -> None:
    known = messages()
    requested = known.DescribeCollectionRequest(collection_name=name).SerializeToString()
    found = known.DescribeCollectionResponse.FromString(old.call("DescribeCollection", requested))
    request = known.CreateCollectionRequest(
        collection_name=new_name,
        shards_num=found.shards_num,
        consistency_level=found.consistency_level,
        properties=found.properties,
        num_partitions=found.num_partitions if schema.partition_key is not None else 0,
    )
    if schema.primary.auto_id:
        request.properties.add(key=ALLOW_INSERT_AUTO_ID_PROPERTY, value="true")
    found.schema.name = new_name
    request.schema = found.schema.SerializeToString()
    new.call("CreateCollection", request.SerializeToString())


def _partitions(source: Any, schema: CollectionSchema, name: str) -> Sequence[str]:
    """Return the partitions to copy in turn, or one empty name if a partition key routes the rows."""
    return ("",) if schema.partition_key is not None else tuple(source.list_partitions(name))


def _sent_names(schema: CollectionSchema) -> list[str]:
    computed = {name for function in schema.functions for name in function.output_field_names}
    parts = [struct.name for struct in schema.structs]
    return [field.name for field in schema.fields if field.name not in computed and not field.struct_name] + parts


def _count(reader: Any, count: int, progress: Callable[[int], None]) -> Any:
    for batch in reader:
        yield batch
        count += batch.num_rows
        progress(count)


def _copy_indexes(old: MilvusServer, new: MilvusServer, name: str, new_name: str) -> int:
    known = messages()
    requested = known.DescribeIndexRequest(collection_name=name).SerializeToString()
    found = known.DescribeIndexResponse.FromString(old.call("DescribeIndex", requested)).index_descriptions
    for index in found:
        request = known.CreateIndexRequest(
            collection_name=new_name,
            field_name=index.field_name,
            index_name=index.index_name,
            extra_params=index.params,
        )
        new.call("CreateIndex", request.SerializeToString())
    return len(found)
