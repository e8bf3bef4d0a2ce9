"""Released constructors and methods of streaming and data nodes, and of the calls between nodes."""

from __future__ import annotations

import sys
from collections.abc import Callable
from math import inf
from typing import Any

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.app.server.roles import ProcessContext
from elanus.base.process.memory_budget import Consumer, MemoryBudget
from elanus.base.runtime.interfaces import Clock, Runtime
from elanus.link.dispatch import CallDispatcher
from elanus.meta.etcd_client import CallRoute, Client, Stream
from elanus.model.wal_records import ChangeRecord, Record
from elanus.nodes.data.imports import Importer
from elanus.nodes.data.memory import TaskMemory
from elanus.nodes.protocols.call_traits import Traits
from elanus.nodes.protocols.codec import RoleCall
from elanus.nodes.streaming.backpressure import Backpressure
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.limits import StreamingLimits
from elanus.nodes.streaming.node import StreamingNode
from elanus.nodes.streaming.open_channel import OpenChannels
from elanus.wal.records import encode_record
from elanus.wire.proto.messages import Messages
from elanus.wire.rpc_spec import Call, RequiredPrivilege


def init_process_context(
    self: ProcessContext,
    doors: Runtime,
    meta: Any,
    objects: Any,
    log: Any,
    events: Any,
    settings: Any,
    free_bytes: Callable[[], int],
    serving_threads: int = 1,
    building_threads: int = 1,
    while_leading: Any = None,
    memory_share: Any = None,
) -> None:
    """The runtime's memory budget replaces `memory_share`."""
    ProcessContext.__init__(
        self, doors, meta, objects, log, events, settings, free_bytes, serving_threads, building_threads, while_leading
    )


# --- streaming nodes and the WAL ------------------------------------------------------------------------------------
def apply_record(self: Channel, record: Record, position: Any) -> None:
    self.apply(record, position, len(encode_record(record)))


def check_room(self: StreamingNode, shard: Any) -> None:
    self.backpressure.check(shard)
    if shortage := self.backpressure.shortage():
        raise shortage


def compute_pause_s(self: StreamingNode, size_bytes: int) -> Any:
    return self.backpressure.pause_s(size_bytes)


def init_backpressure(
    self: Backpressure, storage: Any, memory_share_slow: float, memory_share_max: float, free_bytes_min: int
) -> None:
    limits = StreamingLimits(
        growing_bytes_max=sys.maxsize,
        growing_bytes_stop=sys.maxsize,
        growing_idle_s=inf,
        free_bytes_min=free_bytes_min,
        retention_ms=0,
        memory_share_slow=memory_share_slow,
        memory_share_max=memory_share_max,
    )
    Backpressure.__init__(self, storage, limits, OpenChannels())


def collect_change(self: CatalogDraft, timestamp: int, change: Any) -> None:
    """Show a catalog draft a WAL record. `change` is None unless the record is DDL."""
    if change is None:
        self.records += 1
        self.timestamp_max = max(self.timestamp_max, timestamp)
    else:
        self.saw(ChangeRecord(change.vchannel, timestamp, change))


# --- data nodes -----------------------------------------------------------------------------------------------------
def init_task_memory(self: TaskMemory, clock: Clock, share: Callable[[], float], bytes_max: int) -> None:
    TaskMemory.__init__(self, clock, MemoryBudget(bytes_max, clock, lambda: int(share() * bytes_max)))


def reserve_for_task(self: TaskMemory, size_bytes: int) -> Any:
    return self.reserve(Consumer.BUILDS, size_bytes)


def init_importer(
    self: Importer, doors: Runtime, objects: Any, services: Any, memory: Any, memory_bytes_max: int, threads: int
) -> None:
    """The runtime's memory budget replaces `memory_bytes_max`."""
    Importer.__init__(self, doors, objects, services, memory, threads)


# --- calls ----------------------------------------------------------------------------------------------------------
def count_call(self: CallDispatcher) -> Any:
    """Return a context manager within which a call counts as running. The dispatcher is one."""
    return self


def new_role_call(self: type[RoleCall], name: str, signature: Any, parameters: Any, result: Any) -> Any:
    return self(name, signature, parameters, result, Traits())


def init_call(
    self: Call,
    name: str,
    privilege: str,
    quota: Any,
    decode: Any,
    handle: Any,
    encode: Any,
    mutates: bool = False,
    refuse: Any = None,
    is_served: bool = True,
) -> None:
    Call.__init__(
        self, name, RequiredPrivilege(privilege), quota, decode, handle, encode, mutates, refuse, is_served=is_served
    )


def init_messages(self: Messages, classes: Any, methods: Any, enums: Any) -> None:
    Messages.__init__(self, classes, methods, enums, {})


def _current_route(self: Client) -> CallRoute:
    return CallRoute(self._channels.get(self._options.endpoints[self._current]), self._token or "")


async def read_etcd_stream(self: Client, call: Any) -> Any:
    return await self.next_of(call, _current_route(self))


def init_etcd_stream(self: Stream, client: Any, call: Any) -> None:
    Stream.__init__(self, client, call, _current_route(client))
