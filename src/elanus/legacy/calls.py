"""Adapters from the released parameters of a function to its current ones. See `base/compat.py`.

An adapter for a method or a constructor takes `self` first.
"""

from __future__ import annotations

from collections.abc import Container, Coroutine, Mapping, Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from elanus.base import compat
from elanus.base.errors import ElanusError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime, Tasks
from elanus.exchange.schema import inference
from elanus.meta import etcd_client
from elanus.meta.store import Compare, Operation, TransactionResult
from elanus.model import elements
from elanus.model.columns import Column
from elanus.model.errors import RequestError
from elanus.model.index import IndexDefinition
from elanus.model.resource_groups import DEFAULT_RESOURCE_GROUP
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.nodes.coordinator.api import base, loads
from elanus.nodes.coordinator.jobs import compaction_policy
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols import call_traits
from elanus.nodes.protocols.call_traits import Traits
from elanus.nodes.proxy.reads import outputs, search_by_ids
from elanus.nodes.proxy.reads.dispatch import ReadDispatcher
from elanus.nodes.streaming.flush import Storage
from elanus.rows import defaults
from elanus.segment import merge
from elanus.segment.formats import storage
from elanus.segment.formats.files import SegmentData

if TYPE_CHECKING:
    from elanus.testing.sim.etcd import MetaServer
    from elanus.testing.sim.meta import MetaClient


# --- base and metadata ------------------------------------------------------------------------------------------------
def copy_error(error: ElanusError) -> ElanusError:
    """Return a new error of the same kind, with no traceback."""
    return error.copy()


def init_etcd_backoff(self: Backoff, doors: Runtime) -> None:
    Backoff.__init__(self, doors.random, etcd_client.BACKOFF_S, etcd_client.BACKOFF_MAX_S)
    vars(self)["clock"] = doors.clock


async def wait_for_backoff(self: Backoff) -> None:
    """Sleep for the next delay of a backoff that `init_etcd_backoff` made."""
    await vars(self)["clock"].sleep(self.next_s())


def complete_module(module: Any) -> None:
    """Give a module its aliases."""
    compat.AliasFinder().add_aliases(module)


def call(effect: call_traits.Effect, *, lasts: bool = False, spills: bool = False, has_substitute: bool = False) -> Any:
    return call_traits.call(effect, lasts=lasts, spills=spills)


def init_traits(
    self: Traits,
    effect: call_traits.Effect = call_traits.Effect.REFUSED,
    lasts: bool = False,
    spills: bool = False,
    has_substitute: bool = False,
) -> None:
    Traits.__init__(self, effect, lasts, spills)


# --- coordinator ------------------------------------------------------------------------------------------------------
async def run_shielded(tasks: Tasks, steps: Coroutine[Any, Any, None], name: str) -> None:
    await base.run_shielded(cast(Any, SimpleNamespace(tasks=tasks, step_down=lambda: None)), steps, name)


def _default_groups(request: Any) -> tuple[str, ...]:
    return (DEFAULT_RESOURCE_GROUP,) * max(1, int(request.replica_count))


def check_loadable(record: Any, request: Any, old: Any, peers: Any) -> None:
    loads.check_loadable(record, request, old, _default_groups(request))
    for kind, nodes in (("Streaming", peers.streaming), ("Query", peers.query)):
        if request.replica_count > max(1, count := len(peers.non_draining(nodes))):
            raise RequestError(
                f"when load {request.replica_count} replica count: service resource insufficient"
                f"[current{kind}Node={count}][expected{kind}Node={request.replica_count}]"
            )


def load_record(record: Any, request: Any, old: Any) -> Any:
    return loads.load_record(record, request, old, _default_groups(request))


def plan_compactions(
    manifest: Manifest, policy: compaction_policy.CompactionPolicy, *, manual: bool = False
) -> list[tuple[SegmentEntry, ...]]:
    """With `manual`, plan every merge that fits, and every rewrite that drops a row."""
    if not manual:
        return compaction_policy.plan_compactions(manifest, policy)
    return [
        group
        for group in compaction_policy.plan_rewrites(manifest, policy.segment_bytes_max)
        if len(group) > 1
        or policy.expire_before > group[0].timestamp_min
        or any(file.row_count for file in compaction_policy.unapplied_deletes(group[0], manifest))
    ]


def plan_builds(manifest: Manifest, definitions: Sequence[IndexDefinition], schema: CollectionSchema) -> Any:
    return compaction_policy.plan_builds(manifest.segments, definitions, schema)


def has_dropped(manifest: Manifest, definitions: Sequence[IndexDefinition]) -> bool:
    index_ids = {definition.index_id for definition in definitions}
    return any(file.index_id not in index_ids for entry in manifest.segments for file in entry.indexes)


# --- reads and writes -------------------------------------------------------------------------------------------------
def outgoing(fields: Sequence[FieldSchema], columns: dict[int, Column], row_count: int, clock: Any) -> Any:
    names, ids = tuple(field.name for field in fields), tuple(field.field_id for field in fields)
    return outputs.outgoing(outputs.Outputs(names, tuple(fields), ids), columns, row_count, clock)


def read_of_ids(entry: Any, ids: Column, plan: Any, fresh: Any) -> Any:
    return search_by_ids.read_of_ids(entry, ids, plan.field, plan, fresh)


def cache_mask(segment: Any, filter_: Any, mask: Any, cache: Any) -> None:
    cache.put((segment.entry.segment_id, filter_.cache_key), mask)


def complete(entry: Any, columns: Mapping[str, Column], row_count: int) -> dict[int, Column]:
    return defaults.complete(entry.schema, columns, row_count)


def element_counts(field: FieldSchema, column: Column) -> np.ndarray:
    return elements.element_counts(field, column.values)


def propose(
    collection: str, found: Any, sources: Any, asked: Sequence[str], embed: str, *, has_later_types: bool = True
) -> Any:
    texts = inference.TextColumns(embed)
    return inference.propose(collection, found, sources, asked, texts, has_later_types=has_later_types)


# --- segments and nodes -----------------------------------------------------------------------------------------------
def split_by_value(data: SegmentData, field_id: int, count: int) -> list[SegmentData]:
    deleted_at = data.deleted_at
    return [
        SegmentData(data.batch.take(rows), data.timestamps[rows], None if deleted_at is None else deleted_at[rows])
        for rows in merge.split_by_value(data.batch.columns[field_id].values, count)
    ]


async def open_segment(
    doors: Runtime, objects: Any, entry: SegmentEntry, schema: CollectionSchema, in_memory: Container[int] = ()
) -> Any:
    """The vectors of `in_memory` are mapped like the others."""
    return await storage.open_segment(doors, objects, entry, schema)


def init_data_node(
    self: DataNode,
    doors: Runtime,
    objects: Any,
    threads: int,
    memory_share: Any = None,
    memory_bytes_max: int = 0,
    services: Any = None,
) -> None:
    """The runtime's memory budget replaces both memory arguments."""
    DataNode.__init__(self, doors, objects, threads, services=services)


def init_storage(
    self: Storage, doors: Runtime, meta: Any, objects: Any, free_bytes: Any, memory_share: Any = None
) -> None:
    """The runtime's memory budget replaces `memory_share`."""
    Storage.__init__(self, doors, meta, objects, free_bytes)


def init_read_dispatcher(
    self: ReadDispatcher, runtime: Runtime, reader: Any, cache: Any, routes: Any, nodes: Any
) -> None:
    ReadDispatcher.__init__(self, runtime, reader, cache, routes)


# --- the simulator ----------------------------------------------------------------------------------------------------
def _raise(error: BaseException) -> None:
    raise error


def init_meta_server(self: MetaServer, chance: Any, trace: Any) -> None:
    type(self).__init__(self, chance, trace, _raise)


def init_meta_client(self: MetaClient, server: Any, host: Any) -> None:
    type(self).__init__(self, server, host, host.runtime(lambda host, task, error: _raise(error)))


def transact(self: MetaServer, compares: Sequence[Compare], operations: Sequence[Operation], by: str = "") -> Any:
    """Run a transaction on the simulator's etcd."""
    if not self.state.holds(compares):
        return TransactionResult(False, self.state.revision)
    return TransactionResult(True, self.execute(operations, by))
