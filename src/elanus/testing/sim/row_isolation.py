"""Checks under faults that row policies isolate principals, and that no proxy outlives a change of them.

Each seed caches a collection in both proxies, injects faults, and takes a principal's access to some rows away in one
of several ways, retrying until the call succeeds. Meanwhile two principals read, write and delete the same few keys
through both proxies. Guarantees:

- A2: once the change has returned, no proxy shows the principal those rows.
- A3: a principal never sees the other's rows, and never removes or replaces one.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from elanus.base.errors import ElanusError
from elanus.model.properties import ROW_SECURITY_FORCED_PROPERTY, ROW_SECURITY_PROPERTY
from elanus.model.requests import AlterPropertiesRequest, Consistency
from elanus.model.row_policies import (
    DeleteTagsRequest,
    PutRowPolicyRequest,
    RowAction,
    RowPolicyRequest,
    SetTagsRequest,
)
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import Frontend
from elanus.testing.client import Client, row
from elanus.testing.history import GuaranteeViolation
from elanus.testing.sim.revocation import FAULTS_MAX, KINDS
from elanus.testing.sim.revocation import VICTIMS as CONTROL_PLANE
from elanus.testing.sim.run import MakeShape, Outcome
from elanus.testing.sim.scenario import VirtualCluster, simulate

VICTIMS: Final = (*CONTROL_PLANE, "streaming-1")
PROXIES: Final = ("proxy-1", "proxy-2")
PRINCIPALS: Final = ("ada", "bo")
CONTESTED_KEYS: Final = range(3)
SECRET_KEY: Final = 100
"""A row that no principal owns, which `ada` sees by a tag until the change."""
TURNS: Final = 30
CALL_S_MAX: Final = 2.0
WATCHED_S: Final = 3.0

_OWN: Final = "name == $current_principal"
_BY_TAG: Final = PutRowPolicyRequest(
    collection="c", name="by_tag", actions=(RowAction.QUERY,), using="value == $current_principal_tags['clearance']"
)
_ENABLE: Final = AlterPropertiesRequest(collection="c", properties={ROW_SECURITY_PROPERTY: "true"})
_FORCE: Final = AlterPropertiesRequest(collection="c", properties={ROW_SECURITY_FORCED_PROPERTY: "true"})
_WAYS: Final[dict[str, Callable[[Frontend], Awaitable[None]]]] = {
    "delete the tag": lambda proxy: proxy.delete_principal_tags(DeleteTagsRequest(collection="c", principal="ada")),
    "change the tag": lambda proxy: proxy.set_principal_tags(_clearance(2)),
    "drop the policy": lambda proxy: proxy.drop_row_policy(RowPolicyRequest(collection="c", name=_BY_TAG.name)),
    "forbid skipping": lambda proxy: proxy.alter_collection(_FORCE),
    "enable": lambda proxy: proxy.alter_collection(_ENABLE),
}


def _clearance(value: int) -> SetTagsRequest:
    return SetTagsRequest(collection="c", principal="ada", tags={"clearance": value})


class _Site(NamedTuple):
    """A client environment with one fixed proxy."""

    cluster: VirtualCluster
    host: str

    @property
    def proxy(self) -> Frontend:
        return self.cluster.proxy_at(self.host)

    async def sleep(self, seconds: float) -> None:
        await self.cluster.sleep(seconds)


def play_row_isolation(seed: int, make: MakeShape | None = None) -> Outcome:
    """Run one seed. Raises `AssertionError` (A2, A3) if a principal sees or changes a row that it may not."""
    way = list(_WAYS)[seed % len(_WAYS)]
    return simulate(partial(_run, random.Random(f"{seed} row isolation"), way), seed=seed, make=make)


async def _run(rng: random.Random, way: str, cluster: VirtualCluster) -> None:
    clients = [Client(_Site(cluster, host)) for host in PROXIES]
    await _prepare(cluster, way)
    for client in clients:
        while not await _shows_secret(client, way):
            await cluster.sleep(0.1)
    for _ in range(rng.randint(2, FAULTS_MAX)):
        cluster.inject(rng.choice(KINDS), rng.choice(VICTIMS), rng.choice((3.0, 40.0, 40.0)), rng.random())
        await cluster.sleep(rng.choice((0.0, 0.5, 3.0)))
    while True:
        with suppress(ElanusError):
            await _WAYS[way](cluster.proxy)
            break
        await cluster.sleep(0.2)
    end_s = cluster.now_s() + WATCHED_S
    while cluster.now_s() < end_s:
        for host, client in zip(PROXIES, clients, strict=True):
            if await _shows_secret(client, way):
                raise GuaranteeViolation(f"A2: the call to {way} has returned, and {host} still shows the row")
        await cluster.sleep(0.2)
    cluster.inject(rng.choice(KINDS), rng.choice(("streaming-1", "streaming-2")), 3.0, rng.random())
    await asyncio.gather(*[_contend(random.Random(rng.random()), cluster, clients, name) for name in PRINCIPALS])


async def _prepare(cluster: VirtualCluster, way: str) -> None:
    client, proxy = Client(cluster), cluster.proxy
    await client.create(shard_count=2, properties={ROW_SECURITY_PROPERTY: "false"})
    await client.insert([row(SECRET_KEY, 1)])
    own = PutRowPolicyRequest(collection="c", name="own", actions=tuple(RowAction), using=_OWN, check=_OWN)
    await proxy.put_row_policy(own)
    if way != "enable":
        await proxy.put_row_policy(_BY_TAG)
        await proxy.set_principal_tags(_clearance(1))
        await proxy.alter_collection(_ENABLE)


async def _shows_secret(client: Client, way: str) -> bool:
    """Return whether a read, which asks nothing of the control plane by itself, returns the row."""
    with suppress(ElanusError, TimeoutError):
        async with asyncio.timeout(CALL_S_MAX):
            eventually, skips = Consistency(ConsistencyLevel.EVENTUALLY), way == "forbid skipping"
            return SECRET_KEY in await client.ids(principal="ada", skip_rls=skips, consistency=eventually)
    return False


async def _contend(rng: random.Random, cluster: VirtualCluster, clients: list[Client], principal: str) -> None:
    """Take, check and release the contested keys. A key that this principal has taken stays its own until it acts."""
    held: set[int] = set()
    deleting = Counter[int]()  # A delete that failed may still take effect.
    for _ in range(TURNS):
        client, key = rng.choice(clients), rng.choice(CONTESTED_KEYS)
        with suppress(ElanusError):
            seen = await client.rows(f"id < {SECRET_KEY}", ("id", "name"), principal=principal)
            if any(one["name"] != principal for one in seen):
                raise GuaranteeViolation(f"A3: {principal} sees {seen}")
            if lost := held - set(+deleting) - {one["id"] for one in seen}:
                raise GuaranteeViolation(f"A3: {principal} has lost the rows {sorted(lost)} to another principal")
            if rng.random() < 0.4:
                held.discard(key)
                deleting[key] += 1
                await client.delete_ids([key], principal=principal)
                deleting[key] -= 1
            else:
                await rng.choice((client.insert, client.upsert))([row(key, name=principal)], principal=principal)
                held.add(key)
        await cluster.sleep(rng.choice((0.0, 0.0, 0.01)))
