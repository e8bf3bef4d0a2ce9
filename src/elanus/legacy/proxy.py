"""Released constructors and methods of the proxy and its parts. Each takes `self` first."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, partial
from typing import Any, Final

from elanus.base.runtime.interfaces import Clock, Runtime
from elanus.base.runtime.system import real_runtime
from elanus.functions.contract import Services
from elanus.legacy.first_release import Guard
from elanus.model.errors import DeniedError
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.protocols.contracts import ShardRoute
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.proxy.shard_router import RETRY_DEADLINE_S, ShardRouter
from elanus.nodes.proxy.writes.upsert import Upserter

_GUARDED_CALLS: Final = {
    "create_collection": "CreateCollection",
    "drop_collection": "DropCollection",
    "describe_collection": "DescribeCollection",
    "rename_collection": "RenameCollection",
    "alter_collection": "CreateCollection",
    "add_field": "AddCollectionField",
    "truncate_collection": "DropCollection",
    "collection_row_count": "GetStatistics",
    "load": "Load",
    "release": "Release",
    "load_state": "GetLoadState",
    "create_partition": "CreatePartition",
    "drop_partition": "DropPartition",
    "list_partitions": "ShowPartitions",
    "partition_row_count": "GetStatistics",
    "create_alias": "CreateAlias",
    "alter_alias": "CreateAlias",
    "drop_alias": "DropAlias",
    "describe_alias": "DescribeAlias",
    "list_aliases": "ListAliases",
    "create_database": "CreateDatabase",
    "drop_database": "DropDatabase",
    "describe_database": "DescribeDatabase",
    "alter_database": "AlterDatabase",
    "create_index": "CreateIndex",
    "describe_index": "IndexDetail",
    "drop_index": "DropIndex",
    "insert": "Insert",
    "upsert": "Upsert",
    "delete": "Delete",
    "search": "Search",
    "hybrid_search": "Search",
    "query": "Query",
    "flush": "Flush",
    "flush_state": "GetFlushState",
    "compact": "Compaction",
}
"""The calls about which the first release asked its guard, with their privileges."""


def init_proxy(
    self: Proxy,
    doors: Runtime,
    coordinator: Any,
    streaming_nodes: Any,
    guard: Guard | None = None,
    patience_s: float = RETRY_DEADLINE_S,
) -> None:
    Proxy.__init__(self, doors, coordinator, streaming_nodes, float(patience_s))
    if guard is not None:
        for name in _GUARDED_CALLS:
            setattr(self, name, partial(_call_guarded, guard, name, getattr(self, name)))
        vars(self)["_reads"] = None  # `read_inline` would bypass the guard.


async def _call_guarded(guard: Guard, name: str, call: Callable[..., Awaitable[Any]], request: Any) -> Any:
    privilege = _GUARDED_CALLS[name]
    if name == "alter_collection" and request.index_name:
        privilege = "CreateIndex"
    database = request if isinstance(request, str) else request.database
    if name == "create_collection":
        collections = [request.schema.name]
    elif name == "flush":
        collections = request.collections
    else:
        collections = [getattr(request, "collection", "")]
    for collection in collections:
        guard.check(privilege, database or DEFAULT_DATABASE, collection)
    return await call(request)


@cache
def _default_services() -> Services:
    """Return the services of the objects that a released caller gives no runtime."""

    def report(name: str, error: BaseException) -> None:
        asyncio.get_running_loop().call_exception_handler({"message": name, "exception": error})

    return Services(real_runtime(report))


def init_cache(self: CollectionCache, coordinator: Any, services: Services | None = None) -> None:
    services = services or _default_services()
    CollectionCache.__init__(self, coordinator, services, services.runtime.tasks)


def init_entry(self: CollectionEntry, view: Any) -> None:
    CollectionEntry.__init__(self, view, _default_services())


def init_upserter(self: Upserter, clock: Clock, routes: Any, ids: Any, reader: Any) -> None:
    Upserter.__init__(self, vars(reader)["_runtime"], routes, ids, reader)


def init_mixin(self: object) -> None:
    """The class was a mixin, whose subclass assigns the coordinator itself."""


def list_readers(self: ShardRouter, shards: Sequence[ShardRoute]) -> list[tuple[Any, list[int]]]:
    """Return the nodes that serve the shards' reads, each with the positions of its shards."""
    positions: dict[int, list[int]] = {}
    for position, node_id in enumerate(self._replicas.choose([self._delegators(shard) for shard in shards])):
        positions.setdefault(node_id, []).append(position)
    return [(self._nodes[node_id], own) for node_id, own in positions.items()]


def choose_reader(self: ShardRouter, shard: ShardRoute) -> Any:
    return list_readers(self, (shard,))[0][0]


async def with_entry(
    self: ShardRouter, request: Any, action: Callable[[Any], Awaitable[Any]], *, kind: str = "", repeats: bool = True
) -> Any:
    async def run_unless_denied(entry: Any) -> Any:
        if kind in entry.denied:
            raise DeniedError
        return await action(entry)

    return await self.with_entry(request, run_unless_denied, repeats=repeats)


def require_field(self: CollectionEntry, field: Any) -> None:
    """Do nothing: every field of a loaded collection can be read."""
