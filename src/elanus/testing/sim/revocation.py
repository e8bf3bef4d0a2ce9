"""Checks under faults that no proxy honors a privilege once its revocation has been acknowledged.

Each seed grants a user a privilege, injects faults into proxies and coordinators, and revokes the privilege in one of
several ways, retrying until the call succeeds. From then on, every live proxy is checked.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import partial
from typing import Final

from elanus.access.changes import CreateRole, CreateUser, DropUser, GiveRole, TakeRole
from elanus.access.grants import ChangeWideGrant
from elanus.access.policy import Role, User
from elanus.access.restore import PolicyChange
from elanus.base.errors import ElanusError
from elanus.nodes.protocols.contracts import POLICY_TTL_S
from elanus.testing.history import GuaranteeViolation
from elanus.testing.sim.run import MakeShape, Outcome
from elanus.testing.sim.scenario import VirtualCluster, simulate

VICTIMS: Final = ("proxy-1", "proxy-1", "proxy-1", "proxy-2", "coordinator-1", "coordinator-2")
"""Biased towards one proxy, because isolating it with a stale policy takes several simultaneous faults."""
KINDS: Final = ("partition", "one_way", "pause", "crash", "lease_lost", "meta_cut")
FAULTS_MAX: Final = 6
WATCHED_S: Final = 3.0
LOOK_S: Final = 0.05

_GRANT: Final = ChangeWideGrant(role="reader", privilege="Query", collection="books")
_GRANTED: Final = (
    CreateUser(user=User(name="ada", password_hash="x")),
    CreateRole(role=Role(name="reader")),
    _GRANT,
    GiveRole(user="ada", role="reader"),
)
_WAYS: Final[Sequence[PolicyChange]] = (
    DropUser(user="ada"),
    TakeRole(user="ada", role="reader"),
    ChangeWideGrant(role="reader", privilege="Query", collection="books", revokes=True),
)


def play_revocation(seed: int, make: MakeShape | None = None) -> Outcome:
    """Run one seed. Raises `AssertionError` (A1) if the privilege outlives the acknowledged revocation."""
    return simulate(partial(_revoke, random.Random(f"{seed} revocation")), seed=seed, make=make, controls_access=True)


async def _revoke(rng: random.Random, cluster: VirtualCluster) -> None:
    for change in _GRANTED:
        await cluster.proxy.change_policy(change)
    while len(_allowing(cluster)) < 2:
        await cluster.sleep(LOOK_S)
    await cluster.sleep(rng.choice((0.0, POLICY_TTL_S, POLICY_TTL_S)))  # A new leader waits for all proxies.
    for _ in range(rng.randint(2, FAULTS_MAX)):
        cluster.inject(rng.choice(KINDS), rng.choice(VICTIMS), rng.choice((3.0, 40.0, 40.0)), rng.random())
        await cluster.sleep(rng.choice((0.0, 0.5, 3.0)))
    way = rng.choice(_WAYS)
    while True:
        try:
            await cluster.proxy.change_policy(way)
            break
        except ElanusError:
            await cluster.sleep(0.2)
    end_s = cluster.now_s() + WATCHED_S
    while cluster.now_s() < end_s:
        if late := _allowing(cluster):
            raise GuaranteeViolation(
                f"A1: {type(way).__name__} was answered, and {', '.join(late)} still let the user in"
            )
        await cluster.sleep(LOOK_S)


def _allowing(cluster: VirtualCluster) -> list[str]:
    """Return the proxies that would let the user query."""
    return [name for name, one in cluster.rights().items() if one.allows("ada", "Query", "default", "books")]
