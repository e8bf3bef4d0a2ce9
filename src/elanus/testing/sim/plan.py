"""The plan of a run. It determines the run completely, and a smaller plan gives a simpler run."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from elanus.base.limits import OPEN_SHARDS_MAX
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.base.thresholds import DEFAULT_THRESHOLDS, Thresholds
from elanus.testing.sim.faults import BROKER, CONTAINED, DISK, META, NETWORK, OBJECTS, PROCESS, Fault, draw
from elanus.testing.sim.join_workload import with_short_waits
from elanus.testing.sim.workload import Load
from elanus.testing.thresholds import draw_thresholds

LASTS_S: Final = 8.0
FAULT_COUNT: Final = 36

STANDALONE_KINDS: Final[Mapping[str, Sequence[str]]] = {"server": (*NETWORK, *DISK, *PROCESS)}
READ_WORKER_KINDS: Final[Mapping[str, Sequence[str]]] = {
    **STANDALONE_KINDS,
    **{f"mirror-{number}": ("delay", "loss", "partition", "pause", "crash") for number in (1, 2)},
}
BUCKET_SERVER_KINDS: Final[Mapping[str, Sequence[str]]] = dict.fromkeys(
    ("server-1", "server-2"),
    ("delay", "loss", "object_503", "object_409", "object_412", "object_late", "pause", "crash", "clock_step"),
)
"""No stale listings: a server on a bucket finds its metadata by listing."""
CLUSTER_MACHINES: Final[Mapping[str, str]] = {
    f"{role}-{number}": role for role in ("coordinator", "streaming", "query", "data", "proxy") for number in (1, 2)
}
_ANYWHERE: Final = (*NETWORK, *META, "pause", "crash", "clock_step")
_OBJECTS_OF: Final[Mapping[str, Sequence[str]]] = {
    "proxy": (),
    "query": ("object_503",),
    "data": ("object_503", "object_409", "object_412", "object_late"),
}
"""The bucket faults that can affect a role: 409 requires a put, and a stale listing requires a list."""
_NEVER: Final = frozenset({("reorder", "data")})
"""Faults that cannot occur. A data node gets one short task at a time, so its messages cannot be reordered."""


def _kinds_of(role: str) -> Sequence[str]:
    return [kind for kind in (*_ANYWHERE, *_OBJECTS_OF.get(role, OBJECTS)) if (kind, role) not in _NEVER]


CLUSTER_KINDS: Final[Mapping[str, Sequence[str]]] = {name: _kinds_of(role) for name, role in CLUSTER_MACHINES.items()}
BROKER_KINDS: Final[Mapping[str, Sequence[str]]] = {
    name: BROKER for name, role in CLUSTER_MACHINES.items() if role == "streaming"
}
"""Additional faults when the log is on a broker."""
BROKER_FAULT_COUNT: Final = 16
BROKER_EVERY: Final = 7
"""One in this many seeds puts the log on a broker."""
CLUSTER_SELDOM: Final = tuple(name for name, role in CLUSTER_MACHINES.items() if role == "data")
"""Hosts that rarely get messages: a data node only receives an occasional compaction."""


class Install(msgspec.Struct, frozen=True):
    """At `at_s`, a host's process leaves and restarts with another release: 0 is this one, and 1 the next."""

    at_s: float
    host: str
    release: int


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a run.

    `shape` is the kind of deployment. `growing_bytes_max` and similar fields control the amount of background work.
    `controls_access` makes a cluster's proxies track users and privileges, although the run's clients need none.
    `log_on_broker` puts a cluster's log on a message broker instead of the object store. `mirrors` is the number of
    read workers of a standalone server. `installs` changes the release of a cluster's hosts.
    `on_windows` gives a standalone server's disk the rules of Windows. `eager_shards_max` and `open_shards_max` are
    the settings of those names.
    `inline_us_max` is a read's budget on the event loop. `has_small_caches` makes a cluster's query nodes evict files.
    `link_bytes_per_s` is how fast each of those fetches segments (0: at once). `terminations` has the times at which
    hosts get SIGTERM.
    """

    seed: int
    shape: str = "standalone"
    load: Load = Load()
    faults: tuple[Fault, ...] = ()
    pchannel_count: int = 2
    shard_count: int = 2
    growing_bytes_max: int = 3000
    growing_idle_s: float = 1.0
    deleted_ratio_min: float = 0.2
    retention_ms: int = 60_000
    lease_s: float = 2.0
    controls_access: bool = False
    log_on_broker: bool = False
    mirrors: int = 0
    on_windows: bool = False
    installs: tuple[Install, ...] = ()
    eager_shards_max: int = 32
    open_shards_max: int = OPEN_SHARDS_MAX
    inline_us_max: float = INLINE_US_MAX
    thresholds: Thresholds = DEFAULT_THRESHOLDS
    has_small_caches: bool = False
    link_bytes_per_s: float = 0.0
    terminations: tuple[tuple[float, str], ...] = ()


INDEXED_EVERY: Final = 8
"""One in this many seeds builds graphs, and another one quantized lists, which costs a few milliseconds per index."""
DEFERRED_EVERY: Final = 5
"""One in this many seeds opens channels before their shards are recovered."""
DORMANT_EVERY: Final = 6
"""One in this many seeds allows at most two open shards or none, so that requests keep finding theirs dormant."""
OFFLOADED_EVERY: Final = 7
"""One in this many seeds lets a read take only a step or two inline, so that threads take over in the middle."""
EVICTING_EVERY: Final = 4
"""One in this many seeds gives a cluster's query nodes less cache than they have files."""
RESIZED_EVERY: Final = 3
"""One in this many seeds has slow loads, and stops a query node and another process at about the same time."""
LINK_BYTES_PER_S: Final = (4000.0, 12_000.0, 40_000.0)
"""A segment has about 4,000 bytes."""
EVICTING_LINK_BYTES_PER_S: Final = 200_000.0
"""With a small cache, every read fetches segments, and the clients would not finish behind a slower link."""
_CHEAP: Final = ("", "upsert", "patch", "delete", "insert", "query")
_COSTLY: Final = ("flush", "compact", "balance")
"""Operations that each cause dozens of messages in a cluster."""


def _load(rng: random.Random, emphases: Sequence[str]) -> Load:
    """Pick a workload emphasis: some bugs need many flushes, and others need contention on one key."""
    return Load(hot_keys=rng.choice((3, 6, 10)), emphasis=rng.choice(emphases))


def plan_standalone(seed: int) -> Plan:
    """Plan a run of one process with all roles, a disk that loses unsynced writes, and remote clients."""
    rng = random.Random(f"{seed} plan")
    return Plan(
        seed=seed,
        load=_load(rng, (*_CHEAP, *_COSTLY)),
        faults=draw(rng, STANDALONE_KINDS, FAULT_COUNT, LASTS_S),
        pchannel_count=rng.randint(1, 2),
        shard_count=rng.randint(1, 2),
        growing_bytes_max=rng.choice((1500, 3000, 6000)),
        growing_idle_s=rng.choice((0.5, 1.0, 3.0)),
    )


def plan_with_read_workers(seed: int) -> Plan:
    """Plan a standalone run with two read workers on the same machine."""
    faults = draw(random.Random(f"{seed} mirrors"), READ_WORKER_KINDS, FAULT_COUNT, LASTS_S)
    return msgspec.structs.replace(plan_standalone(seed), shape="mirrored", mirrors=2, faults=faults)


def plan_on_bucket(seed: int) -> Plan:
    """Plan a run of two standalone servers on one prefix of a bucket."""
    faults = draw(random.Random(f"{seed} bucket servers"), BUCKET_SERVER_KINDS, FAULT_COUNT, LASTS_S)
    return msgspec.structs.replace(plan_standalone(seed), shape="bucket", faults=faults)


def plan_on_windows(seed: int) -> Plan:
    """Plan a standalone run on a disk that cannot remove open files, and on which a virus scanner holds others."""
    return msgspec.structs.replace(plan_standalone(seed), on_windows=True)


def plan_cluster(seed: int) -> Plan:
    """Plan a run with two processes of each role, on shared stores and a shared log.

    Expensive choices (more shards, replicas or segments, and costly operations) are rare, so that more seeds run in the
    same time.
    """
    rng = random.Random(f"{seed} plan")
    plan = Plan(
        seed=seed,
        shape="cluster",
        load=msgspec.structs.replace(_load(rng, (*_CHEAP, *_CHEAP, *_COSTLY)), replicas=rng.choice((1, 1, 1, 1, 2))),
        faults=draw(rng, CLUSTER_KINDS, FAULT_COUNT, LASTS_S, CLUSTER_SELDOM),
        pchannel_count=2,
        shard_count=rng.choice((1, 1, 1, 1, 1, 2)),
        growing_bytes_max=rng.choice((2000, 4000, 8000, 16_000)),
        growing_idle_s=rng.choice((1.0, 3.0, 5.0)),
        deleted_ratio_min=rng.choice((0.2, 0.5, 1.0)),
    )
    return on_broker(plan, rng) if seed % BROKER_EVERY == 0 else plan


def on_broker(plan: Plan, rng: random.Random) -> Plan:
    """Return the plan with its log on a message broker, plus broker faults for the channel owners."""
    more = draw(rng, BROKER_KINDS, BROKER_FAULT_COUNT, LASTS_S)
    faults = tuple(sorted((*plan.faults, *more), key=lambda fault: fault.at_s))
    return msgspec.structs.replace(plan, log_on_broker=True, faults=faults)


DAMAGE_KINDS: Final[Mapping[str, Sequence[str]]] = {
    name: CONTAINED for name, role in CLUSTER_MACHINES.items() if role == "streaming"
}
DAMAGE_FAULT_COUNT: Final = 10


def plan_damaged(seed: int) -> Plan:
    """Plan a cluster run in which files are damaged and WAL records fail to apply, besides all other faults."""
    plan = plan_cluster(seed)
    more = draw(random.Random(f"{seed} damage"), DAMAGE_KINDS, DAMAGE_FAULT_COUNT, LASTS_S)
    return msgspec.structs.replace(plan, faults=tuple(sorted((*plan.faults, *more), key=lambda fault: fault.at_s)))


ROLLBACK_S: Final = 1.0


def plan_upgraded(seed: int) -> Plan:
    """Plan a cluster run with a rolling upgrade in random order, besides all other faults.

    At the end, one host is rolled back for a while, which is sometimes too late.
    """
    rng = random.Random(f"{seed} upgrade")
    installs = [Install(rng.uniform(0.5, LASTS_S / 2), host, 1) for host in CLUSTER_MACHINES]
    host, at_s = rng.choice(installs).host, rng.uniform(LASTS_S / 2, LASTS_S - ROLLBACK_S)
    installs += [Install(at_s, host, 0), Install(at_s + ROLLBACK_S, host, 1)]
    return msgspec.structs.replace(plan_cluster(seed), installs=tuple(installs))


RIVALS: Final = 4


def plan_rivals(seed: int) -> Plan:
    """Plan a cluster run in which most clients write a few rows conditionally, while another client keeps moving those
    rows between growing segments and files.
    """
    plan = plan_cluster(seed)
    emphasis = ("flush", "compact", "balance")[seed % 3]
    load = msgspec.structs.replace(
        plan.load, clients=1, operations=20, collections=0, emphasis=emphasis, rivals=RIVALS, replicas=1 + seed % 2
    )
    return msgspec.structs.replace(plan, load=load)


def plan_unique(seed: int) -> Plan:
    """Plan a cluster run in which eight clients insert overlapping keys into a collection with unique keys."""
    plan = plan_cluster(seed)
    load = msgspec.structs.replace(plan.load, clients=1, operations=5, collections=0, unique_writers=8)
    return msgspec.structs.replace(plan, load=load)


def plan_history(seed: int) -> Plan:
    """Plan a cluster run in which a client restores a collection as of earlier times, also after its drop."""
    plan = plan_cluster(seed)
    load = msgspec.structs.replace(plan.load, clients=1, operations=5, collections=0, restores=3)
    return msgspec.structs.replace(plan, load=load)


def plan_timeline(seed: int) -> Plan:
    """Plan a cluster run in which queries are repeated at their timestamps, long after the retention period."""
    plan = plan_cluster(seed)
    load = msgspec.structs.replace(plan.load, clients=1, operations=5, collections=0, changes=40)
    return msgspec.structs.replace(plan, load=load, shard_count=1 + seed % 2, retention_ms=500, deleted_ratio_min=0.1)


def plan_joins(seed: int) -> Plan:
    """Plan a cluster run in which segments are joined, also during erasures, snapshots and backups."""
    plan = indexed(plan_cluster(seed))
    return msgspec.structs.replace(plan, load=msgspec.structs.replace(plan.load, clients=2, collections=0, joins=True))


class Shape(msgspec.Struct, frozen=True):
    """A kind of deployment that can be simulated.

    A run counts only if it crashed each of `roles` and moved channels `moves` times. `possible` lists the (fault, role)
    pairs that can occur.
    """

    draw: Callable[[int], Plan]
    roles: tuple[str, ...]
    moves: int
    possible: frozenset[tuple[str, str]]


def _possible(kinds: Mapping[str, Sequence[str]], roles: Mapping[str, str]) -> frozenset[tuple[str, str]]:
    return frozenset((kind, roles[host]) for host, offered in kinds.items() for kind in offered)


_SHAPES: Final[Mapping[str, Shape]] = {
    "standalone": Shape(plan_standalone, ("standalone",), 0, _possible(STANDALONE_KINDS, {"server": "standalone"})),
    "mirrored": Shape(
        plan_with_read_workers,
        ("standalone", "mirror"),
        0,
        _possible(
            READ_WORKER_KINDS, {name: "mirror" if name != "server" else "standalone" for name in READ_WORKER_KINDS}
        ),
    ),
    "cluster": Shape(
        plan_cluster,
        ("coordinator", "streaming", "query", "data", "proxy"),
        1,
        _possible(CLUSTER_KINDS, CLUSTER_MACHINES) | _possible(BROKER_KINDS, CLUSTER_MACHINES),
    ),
}
SHAPES: Final[Mapping[str, Shape]] = {
    **_SHAPES,
    "windows": msgspec.structs.replace(_SHAPES["standalone"], draw=plan_on_windows),
    "bucket": Shape(
        plan_on_bucket,
        ("standalone",),
        1,
        _possible(BUCKET_SERVER_KINDS, dict.fromkeys(BUCKET_SERVER_KINDS, "standalone")),
    ),
    "rivals": msgspec.structs.replace(_SHAPES["cluster"], draw=plan_rivals),
    "unique": msgspec.structs.replace(_SHAPES["cluster"], draw=plan_unique),
    "history": msgspec.structs.replace(_SHAPES["cluster"], draw=plan_history),
    "timeline": msgspec.structs.replace(_SHAPES["cluster"], draw=plan_timeline),
    "joins": msgspec.structs.replace(_SHAPES["cluster"], draw=plan_joins),
    "damaged": msgspec.structs.replace(_SHAPES["cluster"], draw=plan_damaged),
    "upgraded": msgspec.structs.replace(_SHAPES["cluster"], draw=plan_upgraded),
}


def plan_of(seed: int, shape: str) -> Plan:
    """Return the plan for a seed."""
    plan = SHAPES[shape].draw(seed)
    thresholds = draw_thresholds(random.Random(f"{seed} {shape} thresholds"))
    plan = msgspec.structs.replace(plan, thresholds=thresholds, has_small_caches=seed % EVICTING_EVERY == 0)
    if plan.shape == "cluster" and seed % RESIZED_EVERY == RESIZED_EVERY - 1:
        plan = resized(plan)
    if seed % DEFERRED_EVERY == 0:
        plan = msgspec.structs.replace(plan, eager_shards_max=0)
    if seed % DORMANT_EVERY == DORMANT_EVERY - 1:
        plan = msgspec.structs.replace(plan, open_shards_max=seed // DORMANT_EVERY % 3)
    if seed % OFFLOADED_EVERY == 0:
        plan = msgspec.structs.replace(plan, inline_us_max=25.0)
    if plan.load.joins:  # A small cache holds joins back, and a slow link cannot load so many segments in time.
        return msgspec.structs.replace(
            plan, thresholds=with_short_waits(thresholds), has_small_caches=False, link_bytes_per_s=0.0
        )
    if seed % INDEXED_EVERY == INDEXED_EVERY // 2:
        return indexed(plan, "IVF_SQ8")
    return plan if seed % INDEXED_EVERY else indexed(plan)


def resized(plan: Plan) -> Plan:
    """Return the plan with a slow handover of a query node, during which another process hands over too."""
    rng = random.Random(f"{plan.seed} resizing")
    at_s = round(rng.uniform(LASTS_S / 4, LASTS_S * 3 / 4), 3)
    query_host = rng.choice([name for name, role in CLUSTER_MACHINES.items() if role == "query"])
    other_host = rng.choice([name for name, role in CLUSTER_MACHINES.items() if role in ("streaming", "coordinator")])
    terminations = ((at_s, query_host), (round(at_s + rng.random() / 2, 3), other_host))
    link_bytes_per_s = EVICTING_LINK_BYTES_PER_S if plan.has_small_caches else rng.choice(LINK_BYTES_PER_S)
    return msgspec.structs.replace(plan, link_bytes_per_s=link_bytes_per_s, terminations=terminations)


def indexed(plan: Plan, index_type: str = "HNSW") -> Plan:
    """Return the plan with indexes to build and hand over."""
    return msgspec.structs.replace(plan, load=msgspec.structs.replace(plan.load, index_type=index_type))
