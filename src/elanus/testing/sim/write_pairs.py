"""Races two writes of any kinds for the same rows, through two proxies and often beside a flush.

T14: each row ends as it does if the writes run one after the other, in one of the two orders. Those two outcomes come
from the cluster itself: each round has three groups of equal rows, one for the race and one for each order.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from elanus.base.runtime.interfaces import Runtime
from elanus.meta.store import MetaStore
from elanus.model.errors import BadParameterError
from elanus.model.history import format_time
from elanus.model.imports import AUTO_COMMIT, WRITE_MODE, ImportJobsRequest, ImportRequest, ImportState
from elanus.model.requests import Comparison, MissingRow, WriteCondition
from elanus.model.row_edits import EditRequest
from elanus.model.row_policies import PutRowPolicyRequest, RowAction
from elanus.model.schema import FieldSchema
from elanus.model.timestamp import COUNTER_BITS
from elanus.model.types import DataType
from elanus.nodes.protocols.contracts import Frontend
from elanus.objects.store import ObjectStore
from elanus.testing.client import ID, NAME, VECTOR, Client, Row, python_values, sent
from elanus.testing.history import GuaranteeViolation
from elanus.testing.sim.run import MakeShape, Outcome
from elanus.testing.sim.scenario import VirtualCluster, simulate

ROUNDS: Final = 12
SLOTS: Final = range(3)
"""The rows of a group. The last is deleted before the writes begin."""
TENANT_COUNT: Final = 4
OFFSET_S_MAX: Final = 0.03
FLUSH_SHARE: Final = 0.3
PRINCIPAL: Final = "ada"

_GROUP, _SLOT, _STATE, _LEFT, _RIGHT = (
    FieldSchema(0, name, DataType.INT64, nullable=True) for name in ("batch", "slot", "state", "left", "right")
)
_TENANT: Final = FieldSchema(0, "tenant", DataType.INT64)
_COMPARED: Final = ("slot", "state", "left", "right", "tenant")
_OWN: Final = "name == $current_principal"


class Layout(NamedTuple):
    """A kind of collection."""

    keys: str
    """`plain`, `unique`, `automatic` or `stable`."""
    has_partition_key: bool
    has_policies: bool


LAYOUTS: Final = tuple(
    itertools.starmap(
        Layout, itertools.product(("plain", "automatic", "unique", "stable"), (False, True), (False, True))
    )
)


class _Site(NamedTuple):
    """A client environment with one fixed proxy."""

    cluster: VirtualCluster
    host: str

    @property
    def proxy(self) -> Frontend:
        return self.cluster.proxy_at(self.host)

    async def sleep(self, seconds: float) -> None:
        await self.cluster.sleep(seconds)


class _Group(NamedTuple):
    """Rows that two writes contend for. All of them existed at the time `as_of`."""

    number: int
    keys: Sequence[int]
    as_of: str


@dataclass(frozen=True)
class _Write:
    """One of a round's two writes. Each kind is a method that returns once the write can be run."""

    kind: str
    client: Client
    field: FieldSchema
    """The field that this write sets and the other does not."""
    value: int
    state: int
    """The state that it gives to rows. Filters match the state 0."""
    tenant: int

    async def prepare(self, cluster: VirtualCluster, group: _Group) -> Callable[[], Awaitable[object]]:
        """Return the call that performs the write."""
        client = self.client
        rows = [self._row(group, slot) for slot in SLOTS]
        matching = f"batch == {group.number} and state == 0"
        match self.kind:
            case "insert":
                return partial(client.insert, _as_inserted(client, rows), principal=PRINCIPAL)
            case "upsert":
                return partial(client.upsert, rows, principal=PRINCIPAL)
            case "partial upsert":
                return partial(client.upsert, rows, partial_update=True, principal=PRINCIPAL)
            case "conditional upsert":
                condition = WriteCondition(self.field.name, Comparison.GREATER, MissingRow.SKIP)
                return partial(client.upsert, rows, partial_update=True, condition=condition, principal=PRINCIPAL)
            case "delete by keys":
                return partial(client.delete_ids, group.keys, principal=PRINCIPAL)
            case "delete by filter":
                return partial(client.delete, matching, principal=PRINCIPAL)
            case "update":
                values = (sent(self.field, [self.value]), sent(_STATE, [self.state]))
                update = EditRequest(collection=client.name, filter=matching, values=values, principal=PRINCIPAL)
                return partial(_edit, client, update)
            case "undelete":
                undelete = EditRequest(collection=client.name, filter=matching, as_of=group.as_of, principal=PRINCIPAL)
                return partial(_edit, client, undelete)
        return await _stage_import(cluster, client, f"import/{group.number}-{self.field.name}.json", rows)

    def _row(self, group: _Group, slot: int) -> Row:
        changes = {"id": group.keys[slot], self.field.name: self.value, "state": self.state, "tenant": self.tenant}
        return _required_values(group.number, slot) | changes


KINDS: Final = (
    "insert",
    "upsert",
    "partial upsert",
    "conditional upsert",
    "delete by keys",
    "delete by filter",
    "update",
    "undelete",
    "replacing import",
)


def play_write_pairs(seed: int, make: MakeShape | None = None, kinds: Sequence[str] = KINDS) -> Outcome:
    """Run one seed. Raises `AssertionError` (T14) if a row ends as in neither order of two writes."""
    layout = LAYOUTS[seed % len(LAYOUTS)]
    if layout.has_policies:  # They refuse a replacing import.
        kinds = [kind for kind in kinds if kind != "replacing import"]
    return simulate(partial(_run, random.Random(f"{seed} write pairs"), layout, kinds), seed=seed, make=make)


async def _run(rng: random.Random, layout: Layout, kinds: Sequence[str], cluster: VirtualCluster) -> None:
    primary = replace(ID, auto_id=layout.keys in ("automatic", "stable"))
    tenant = replace(_TENANT, is_partition_key=layout.has_partition_key)
    fields = (primary, VECTOR, NAME, tenant, _GROUP, _SLOT, _STATE, _LEFT, _RIGHT)
    clients = [Client(_Site(cluster, host), fields=fields) for host in ("proxy-1", "proxy-2")]
    await _create(clients[0], layout, rng.choice((1, 2)))
    numbers = itertools.count(1)
    for _ in range(ROUNDS):
        writes = [
            _Write(
                rng.choice(kinds), client, field, rng.randint(1, 9), rng.choice((0, 0, 1)), rng.randrange(TENANT_COUNT)
            )
            for client, field in zip(clients, (_LEFT, _RIGHT), strict=True)
        ]
        groups = [await _insert_group(clients[0], next(numbers)) for _ in range(3)]
        for group, order in zip(groups, (writes, writes[::-1]), strict=False):
            for write in order:
                await (await write.prepare(cluster, group))()
        calls = [await write.prepare(cluster, groups[2]) for write in writes]
        if rng.random() < FLUSH_SHARE:
            calls.append(clients[0].flush)
        await asyncio.gather(*[_run_later(cluster, rng.random() ** 2 * OFFSET_S_MAX, call) for call in calls])
        await _check_rows(clients[0], groups, f"{writes[0].kind} beside {writes[1].kind} in {layout}")
    await clients[0].drop()  # Imported rows are in no WAL, against which the final checks compare.


async def _create(client: Client, layout: Layout, shard_count: int) -> None:
    properties = {"allow_insert_auto_id": "true"} if client.fields[0].auto_id else {}
    if layout.keys in ("unique", "stable"):
        properties[f"primary_key.{layout.keys}"] = "true"
    if layout.has_policies:
        properties["rls.enabled"] = "true"
    await client.create(
        shard_count=shard_count, partition_count=2 if layout.has_partition_key else 0, properties=properties
    )
    if layout.has_policies:
        policy = PutRowPolicyRequest(collection="c", name="own", actions=tuple(RowAction), using=_OWN, check=_OWN)
        await client.proxy.put_row_policy(policy)


def _required_values(number: int, slot: int) -> Row:
    return {"vector": [1.0, 0.0], "name": PRINCIPAL, "batch": number, "slot": slot}


def _as_inserted(client: Client, rows: Sequence[Row]) -> Sequence[Row]:
    """Return the rows without their keys if those are automatic."""
    if not client.fields[0].auto_id:
        return rows
    return [{name: value for name, value in row.items() if name != "id"} for row in rows]


async def _insert_group(client: Client, number: int) -> _Group:
    values = {"state": 0, "left": 0, "right": 0, "tenant": 0}
    rows = [_required_values(number, slot) | values | {"id": number * len(SLOTS) + slot} for slot in SLOTS]
    reply = await client.insert(_as_inserted(client, rows), principal=PRINCIPAL)
    assert reply.keys is not None
    keys = python_values(reply.keys)
    await client.world.sleep(0.2)
    await client.delete_ids(keys[-1:], principal=PRINCIPAL)
    return _Group(number, keys, format_time((reply.timestamp >> COUNTER_BITS) + 1))


async def _edit(client: Client, request: EditRequest) -> None:
    with suppress(BadParameterError):  # An update refuses a key that an insert has repeated.
        await client.proxy.edit_rows(request)


async def _stage_import(
    cluster: VirtualCluster, client: Client, name: str, rows: Sequence[Row]
) -> Callable[[], Awaitable[object]]:
    """Run a replacing import up to its commit, and return the call that commits it."""

    async def upload(_: Runtime, __: MetaStore, objects: ObjectStore) -> None:
        await objects.put(name, json.dumps(rows).encode())

    async def wait_for(state: ImportState) -> None:
        while (await client.proxy.import_jobs(job))[0].state is not state:
            await cluster.sleep(0.05)

    async def commit() -> None:
        await client.proxy.commit_import(job)
        await wait_for(ImportState.COMPLETED)

    await cluster.operate(upload)
    options = {AUTO_COMMIT: "false", WRITE_MODE: "upsert"}
    job_id = await client.proxy.begin_import(ImportRequest(collection=client.name, groups=((name,),), options=options))
    job = ImportJobsRequest(job_id=job_id)
    await wait_for(ImportState.UNCOMMITTED)
    return commit


async def _run_later(cluster: VirtualCluster, delay_s: float, call: Callable[[], Awaitable[object]]) -> None:
    await cluster.sleep(delay_s)
    await call()


async def _check_rows(client: Client, groups: Sequence[_Group], race: str) -> None:
    for slot in SLOTS:
        *ordered, raced = [await _read_slot(client, group, slot) for group in groups]
        if raced not in ordered:
            raise GuaranteeViolation(f"T14: {race} left {raced}, and the two orders leave {ordered}")


async def _read_slot(client: Client, group: _Group, slot: int) -> tuple[int, list[str]]:
    """Return the number of a slot's rows, and the values of those that a query shows: one for each key.

    An insert can repeat a key in another partition. An update writes each partition's row on its own, so either row
    may be the newest and hide the other. Such rows are read by tenant.
    """
    filter_ = f"batch == {group.number} and slot == {slot}"
    row_count = await client.count(filter_, principal=PRINCIPAL)
    rows = await client.rows(filter_, _COMPARED, principal=PRINCIPAL)
    if row_count > len(rows) and any(field.is_partition_key for field in client.fields):
        rows = []
        for tenant in range(TENANT_COUNT):
            rows += await client.rows(f"{filter_} and tenant == {tenant}", _COMPARED, principal=PRINCIPAL)
    return row_count, sorted(str({name: row[name] for name in _COMPARED}) for row in rows)
