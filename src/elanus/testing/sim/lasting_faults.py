"""Faults that are not mended, for the runs of `healing`."""

from __future__ import annotations

import asyncio
import contextvars
import random
from typing import Final

import msgspec

from elanus.nodes.cluster.fitness import CALLED_ROLES
from elanus.testing.sim.cluster import Cluster
from elanus.testing.sim.plan import CLUSTER_MACHINES

_ROLES: Final = ("coordinator", "streaming", "query", "data", "proxy")
ROLES_OF: Final = {
    "store_silent": _ROLES,
    "store_refusing": _ROLES,
    "store_read_only": ("coordinator", "streaming", "data"),
    "broker": ("streaming",),
    "disk": ("query", "data"),
    "cut_from_one": _ROLES,
    "cut_from_all": _ROLES,
}
"""The kinds of faults, and the roles that each can break."""
SLOW: Final = "slow"
MESSAGE_DELAY_S_MAX: Final = 2.0
REQUEST_DELAY_S_MAX: Final = 4.0


class LastingFault(msgspec.Struct, frozen=True, kw_only=True):
    """A fault of these `hosts`. A cut blocks their links to `peers` in one `direction`, `out` or `in`, or in `both`.

    With `on_s`, it lasts that long, pauses for `off_s`, and so on.
    """

    kind: str
    hosts: tuple[str, ...]
    peers: tuple[str, ...] = ()
    direction: str = "both"
    on_s: float = 0.0
    off_s: float = 0.0


def draw_broken_node(rng: random.Random, lease_s: float) -> LastingFault:
    """Draw a fault of one node. One in three is on and off, and then never lasts for a whole lease."""
    kind = rng.choice((*ROLES_OF, "cut_from_one", "cut_from_all"))
    role = rng.choice(ROLES_OF[kind])
    host = rng.choice(list_hosts(role))
    peers: tuple[str, ...] = ()
    if kind == "cut_from_all":
        peers = tuple(name for name in CLUSTER_MACHINES if name != host)
    elif kind == "cut_from_one":
        peers = (rng.choice([name for name, other in CLUSTER_MACHINES.items() if _are_linked(role, other)]),)
    fault = LastingFault(kind=kind, hosts=(host,), peers=peers, direction=rng.choice(("out", "in", "both")))
    if rng.random() < 1 / 3:
        on_s, off_s = lease_s * rng.uniform(0.6, 0.9), lease_s * rng.uniform(0.05, 0.2)
        return msgspec.structs.replace(fault, on_s=on_s, off_s=off_s)
    return fault


def draw_shared_outage(rng: random.Random, lease_s: float) -> LastingFault:
    """Draw a fault of all nodes that it can break. Half of them are on and off, in any rhythm."""
    kind = rng.choice([kind for kind in ROLES_OF if not kind.startswith("cut")] + ["cut_from_all"])
    fault = LastingFault(kind=kind, hosts=tuple(CLUSTER_MACHINES))
    if kind == "cut_from_all":
        role = rng.choice(_ROLES)
        peers = tuple(name for name, other in CLUSTER_MACHINES.items() if other != role)
        fault = LastingFault(kind=kind, hosts=list_hosts(role), peers=peers)
    if rng.random() < 0.5:
        on_s, off_s = lease_s * rng.uniform(0.1, 1.5), lease_s * rng.uniform(0.05, 1.0)
        return msgspec.structs.replace(fault, on_s=on_s, off_s=off_s)
    return fault


def draw_slow_node(rng: random.Random) -> LastingFault:
    """Draw a node whose messages and store requests take seconds."""
    return LastingFault(kind=SLOW, hosts=(rng.choice(list(CLUSTER_MACHINES)),))


def list_hosts(role: str) -> tuple[str, ...]:
    """Return the hosts of a role."""
    return tuple(name for name, other in CLUSTER_MACHINES.items() if other == role)


def _are_linked(role: str, other: str) -> bool:
    return other in CALLED_ROLES.get(role, ()) or role in CALLED_ROLES.get(other, ())


class LastingInjector:
    """Keeps a fault going from `begin` until `mend`."""

    def __init__(self, cluster: Cluster, fault: LastingFault) -> None:
        self._cluster = cluster
        self._fault = fault
        self._next_phase: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        """Start the fault now."""
        self._enter_phase(True)

    def mend(self) -> None:
        """End the fault."""
        if self._next_phase is not None:
            self._next_phase.cancel()
        self._switch(False)

    def _enter_phase(self, is_on: bool) -> None:
        self._switch(is_on)
        if self._fault.on_s:
            phase_s = self._fault.on_s if is_on else self._fault.off_s
            loop = asyncio.get_running_loop()
            self._next_phase = loop.call_later(phase_s, self._enter_phase, not is_on, context=contextvars.Context())

    def _switch(self, is_on: bool) -> None:
        cluster, kind = self._cluster, self._fault.kind
        for name in self._fault.hosts:
            cluster.trace.note(name, f"{'begin' if is_on else 'end'} {kind}", " ".join(self._fault.peers))
            host, store = cluster.hosts[name], cluster.bucket.faults(name)
            match kind:
                case "store_silent":
                    store.is_silent = is_on
                case "store_refusing":
                    store.unavailable = float(is_on)
                case "store_read_only":
                    store.refused_write = float(is_on)
                case "broker":
                    cluster.broker.inject_faults(host).away = is_on
                case "disk":
                    host.disk_faults.write_error = float(is_on)
                case "slow":
                    store.slow_s = REQUEST_DELAY_S_MAX / 2 * is_on  # A put travels twice.
                    cluster.network.weather(name).slow_s = MESSAGE_DELAY_S_MAX * is_on
                case _:
                    self._switch_links(name, is_on)

    def _switch_links(self, name: str, is_on: bool) -> None:
        cuts, direction = self._cluster.network.cuts, self._fault.direction
        links = [(name, peer) for peer in self._fault.peers if direction != "in"]
        links += [(peer, name) for peer in self._fault.peers if direction != "out"]
        for link in links:
            if is_on:
                cuts[link] = "partition"
            else:
                cuts.pop(link, None)
