"""Fault plans generated from a seed, and the injector that executes them.

A fault has a kind, a host, a start time, a duration and a strength. A plan is a list of faults, and a failing run is
shrunk by removing some of them. The kinds are grouped by what they break: the network between processes, the bucket,
the message broker, the meta store, the disk, the clock, or the process itself.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol, cast

import msgspec

from elanus.testing.sim.broker import SimBroker
from elanus.testing.sim.bucket import Bucket
from elanus.testing.sim.damage import Cluster, Saboteur
from elanus.testing.sim.etcd import MetaServer
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.network import Network
from elanus.testing.sim.trace import Trace

NETWORK: Final = ("delay", "loss", "duplicate", "reorder", "partition", "one_way")
OBJECTS: Final = ("object_503", "object_409", "object_412", "object_late", "object_stale")
META: Final = (
    *("meta_lost", "meta_late", "meta_cut", "meta_no_quorum", "watch_gap", "lease_lost"),
    *("meta_full", "meta_alone", "meta_restart"),
)
BROKER: Final = ("broker_copies", "broker_losses", "broker_away")
DISK: Final = ("disk_full", "write_error", "sync_error")
PROCESS: Final = ("pause", "crash", "power_cut", "clock_step")
CONTAINED: Final = ("damage", "apply_error")
"""See `damage.py`. Only for clusters."""

CLOCK_STEP_MS_MAX: Final = 20_000
LONG_PAUSE_S: Final = 25.0
FUSE_CALLBACKS_MAX: Final = 300
STRENGTH_MIN: Final = 0.1
STRENGTH_MAX: Final = 0.6


class Fault(msgspec.Struct, frozen=True):
    """A scheduled fault. `strength` (0 to 1) scales a probability, delay or distance, depending on the kind."""

    kind: str
    host: str
    at_s: float
    for_s: float
    strength: float


class Machines(Protocol):
    """The simulated infrastructure that the injector acts on."""

    trace: Trace
    network: Network
    hosts: dict[str, Host]

    @property
    def bucket(self) -> Bucket | None:
        """The shared object store, if any."""
        ...

    @property
    def broker(self) -> SimBroker | None:
        """The message broker that holds the log, if any."""
        ...

    @property
    def meta_server(self) -> MetaServer | None:
        """The shared meta store, if any."""
        ...

    def crash(self, host: Host, *, power_seed: int | None = None) -> None:
        """Kill the host's process and schedule its restart."""
        ...

    def lease_keys(self, host: Host) -> Sequence[str]:
        """Return the keys attached to the leases of the host's process."""
        ...


def draw(
    rng: random.Random, kinds: Mapping[str, Sequence[str]], count: int, lasts_s: float, seldom: Sequence[str] = ()
) -> tuple[Fault, ...]:
    """Generate one crash for every host that can crash, plus `count` random faults from `kinds` (host to kinds).

    Hosts in `seldom` rarely receive messages or store objects, so a brief network or bucket fault would hardly affect
    them. One of them gets such a fault for the whole run, at maximum strength.
    """
    hosts = sorted(kinds)
    crashes = [_one(rng, "crash", host, lasts_s) for host in hosts if "crash" in kinds[host]]
    offered = sorted({(host, kind) for host in hosts for kind in kinds[host]})
    others = [_one(rng, kind, host, lasts_s) for host, kind in (rng.choice(offered) for _ in range(count))]
    lasting = [(host, kind) for host, kind in offered if host in seldom and kind in (*NETWORK, *OBJECTS)]
    for host, kind in [rng.choice(lasting)] if lasting else []:
        others.append(Fault(kind, host, 0.0, lasts_s, STRENGTH_MAX))
    return tuple(sorted([*crashes, *others], key=lambda fault: fault.at_s))


def _one(rng: random.Random, kind: str, host: str, lasts_s: float) -> Fault:
    for_s = 0.2 + rng.random() * 1.5
    if kind == "pause" and rng.random() < 0.3:
        for_s = LONG_PAUSE_S
    strength = STRENGTH_MIN + (STRENGTH_MAX - STRENGTH_MIN) * rng.random()
    return Fault(kind, host, round(rng.random() * lasts_s, 3), round(for_s, 3), round(strength, 3))


class Injector:
    """Executes a fault plan until `heal` is called."""

    def __init__(self, machines: Machines, rng: random.Random) -> None:
        self._machines = machines
        self._rng = rng
        self._healed = False
        self._saboteur: Saboteur | None = None

    def begin(self, faults: Sequence[Fault]) -> None:
        """Schedule all faults relative to now."""
        loop = asyncio.get_running_loop()
        for fault in faults:
            loop.call_later(fault.at_s, self._begin, fault, context=contextvars.Context())

    def _begin(self, fault: Fault) -> None:
        if self._healed:
            return
        loop, host = asyncio.get_running_loop(), self._machines.hosts[fault.host]
        undo = self._apply(fault, host)
        if undo is not None:
            self._machines.trace.note(host.name, f"begin {fault.kind}", f"{fault.for_s} s, {fault.strength}")
            loop.call_later(fault.for_s, undo, context=contextvars.Context())

    def _apply(self, fault: Fault, host: Host) -> Callable[[], None] | None:
        """Start a fault and return the function that ends it, if any."""
        if fault.kind in NETWORK:
            return self._network(fault, host)
        if fault.kind in OBJECTS:
            return self._objects(fault, host)
        if fault.kind in BROKER:
            return self._broker(fault, host)
        if fault.kind in META:
            return self._meta(fault, host)
        if fault.kind in DISK:
            return _set(host.disk_faults, fault.kind.removeprefix("disk_"), fault.strength)
        if fault.kind in CONTAINED:
            saboteur = self._saboteur = self._saboteur or Saboteur(cast("Cluster", self._machines), self._rng)
            return saboteur.damage_files(fault.strength) if fault.kind == "damage" else saboteur.fail_next_write(host)
        return self._process(fault, host)

    def _network(self, fault: Fault, host: Host) -> Callable[[], None]:
        network = self._machines.network
        weather = network.weather(host.name)
        match fault.kind:
            case "delay":
                return _set(weather, "slow_s", fault.strength)
            case "loss" | "reorder":
                return _set(weather, fault.kind, fault.strength / 2)
            case "duplicate":
                return _set(weather, "double", fault.strength)
        others = [one for one in self._machines.hosts if one != host.name]
        out = [(host.name, one) for one in others]
        back = [(one, host.name) for one in others]
        if fault.kind == "partition":
            links = [*out, *back]
        else:
            links = out if self._rng.random() < 0.5 else back

        def mend() -> None:
            for link in links:
                if network.cuts.get(link) == fault.kind:
                    del network.cuts[link]

        network.cuts.update(dict.fromkeys(links, fault.kind))
        return mend

    def _objects(self, fault: Fault, host: Host) -> Callable[[], None] | None:
        if self._machines.bucket is None:
            return None
        names = {"object_503": "unavailable", "object_409": "conflict", "object_412": "lost_reply"}
        name = names.get(fault.kind) or {"object_late": "late", "object_stale": "stale_list"}[fault.kind]
        return _set(self._machines.bucket.faults(host.name), name, fault.strength)

    def _broker(self, fault: Fault, host: Host) -> Callable[[], None] | None:
        broker = self._machines.broker
        if broker is None:
            return None
        if fault.kind == "broker_copies":
            return _set(broker.inject_faults(host), "copies", fault.strength)
        if fault.kind == "broker_losses":  # each loss ends an owner's term
            return _set(broker.inject_faults(host), "losses", fault.strength / 4)
        whom = [host] if self._rng.random() < 0.5 else [*self._machines.hosts.values()]
        undo = [_set(broker.inject_faults(one), "away", True, False) for one in whom]

        def end() -> None:
            for one in undo:
                one()

        return end

    def _meta(self, fault: Fault, host: Host) -> Callable[[], None] | None:
        server = self._machines.meta_server
        if server is None:
            return None
        faults = server.faults(host.name)
        match fault.kind:
            case "meta_lost":
                return _set(faults, "lost_reply", fault.strength)
            case "meta_late":
                return _set(faults, "late", fault.strength)
            case "watch_gap":
                return _set(faults, "watch_gap", fault.strength)
            case "meta_cut":
                return _set(faults, "cut", True, False)
            case "meta_no_quorum":
                return _set(server, "has_quorum", False, True)
            case "meta_full":
                return _set(faults, "full", fault.strength)
            case "meta_alone":
                return _set(faults, "alone", server.alone(fault.strength), None)
            case "meta_restart":
                faults.restarts += 1
                return None
        for lease in server.leases_of(self._machines.lease_keys(host)):
            self._machines.trace.strike("lease_lost", host.role, host.name, lease)
            server.end(lease)
        return None

    def _process(self, fault: Fault, host: Host) -> Callable[[], None] | None:
        machines = self._machines
        incarnation = host.incarnation
        if fault.kind == "clock_step":
            step_ms = int((2 * self._rng.random() - 1) * CLOCK_STEP_MS_MAX * fault.strength)
            host.clock.skew_ms += step_ms
            machines.trace.strike("clock_step", host.role, host.name, f"{step_ms} ms")
            return None
        if incarnation is None:
            return None
        if fault.kind == "pause":
            machines.trace.strike("pause", host.role, host.name, f"{fault.for_s} s")
            incarnation.pause()
            machines.network.paused(host)
            return incarnation.resume
        # Kill the process at an arbitrary await, or when the fault ends if it stays idle.
        power_seed = self._rng.getrandbits(32) if fault.kind == "power_cut" else None
        kind = fault.kind

        def struck() -> None:
            if host.incarnation is incarnation:
                machines.trace.strike(kind, host.role, host.name)
                machines.crash(host, power_seed=power_seed)

        incarnation.on_death.append(struck)
        incarnation.light_fuse(self._rng.randint(0, FUSE_CALLBACKS_MAX))
        return lambda: None if self._healed else incarnation.kill()

    def heal(self) -> None:
        """End every fault. Hosts that are down restart by themselves."""
        self._healed = True
        machines = self._machines
        machines.network.calm()
        for host in machines.hosts.values():
            host.disk_faults.calm()
            if host.incarnation is not None:
                host.incarnation.resume()
        if machines.bucket is not None:
            machines.bucket.calm()
        if machines.broker is not None:
            machines.broker.calm()
        if machines.meta_server is not None:
            machines.meta_server.calm()


def _set(target: object, name: str, value: object, rest: object = 0.0) -> Callable[[], None]:
    """Set an attribute and return a function that resets it to `rest`."""
    setattr(target, name, value)
    return lambda: setattr(target, name, rest)
