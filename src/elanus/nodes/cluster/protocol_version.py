"""The cluster's protocol version, which lets neighbouring releases run together during a rolling upgrade.

A protocol version stands for everything that one process may send to another or store for it. Each release supports a
range of versions, and each node's membership record states its newest one. The cluster has one *active* version, which
only rises. These rules hold:

1. A process uses a call or format that older releases cannot read only if `ClusterProtocol.active` allows it.
2. The active version is never above the newest version of a registered node. A registration compares the version's
   value and rewrites it, and a raise compares its revision, so a raise fails if a node has joined since it looked.
3. A process whose range excludes the active version cannot register, and exits. If the active version is only too low,
   the process raises it as it joins, provided that rule 2 allows it, as after a full stop.
4. Otherwise the version rises once every node has supported the higher one for a while. Until then, the upgrade can be
   rolled back.

A process that is paused past its lease is not registered, and learns of a raise only when it registers again. Every
format names its version, so it rejects what it cannot read meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from elanus.base.errors import Action, ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import Events
from elanus.meta.catalog import create_or_replace, fetch, fetch_all, replace, run
from elanus.meta.records import NODES, PROTOCOL_VERSION, NodeRecord, ProtocolVersion, encode
from elanus.meta.store import MetaStore, Put, Transaction, has_value
from elanus.model.errors import RequestError

OLDEST_VERSION: Final = 9
"""The newest version of the previous release. Version 0 is that of the releases that state none."""
NEWEST_VERSION: Final = 10
"""Raise it in a release that adds a call or format for which the previous release has no fallback."""

# A gate is a constant here that names the first version with a feature. Delete it with its other branch once
# `OLDEST_VERSION` has reached it.
REPLACES_KEYS: Final = 10
"""From this version, every node obeys `Collection.replaces_keys`, and reads its record in format version 11."""
SCOPES_DELETES: Final = 10
"""From this version, every node obeys `ShardRead.with_repeated_keys` and `ShardWrite.delete_partition_ids`."""
REPORTS_BOOSTS: Final = 10
"""From this version, every node obeys `VectorQuery.reported_boosts`."""
KNOWS_GPU_CAGRA: Final = 10
"""From this version, every node resolves the index type GPU_CAGRA."""
CHECKS_PRINCIPALS: Final = 10
"""From this version, naming another principal needs `ActAsPrincipal`, and a custom privilege group may contain it."""
REPORTS_ROOM: Final = 10
"""From this version, every data node answers `Data.report_room`, streams its merges, and builds from mapped files."""


class IncompatibleReleaseError(ElanusError):
    """This process's release cannot run together with the cluster. It has not joined."""

    code = 10
    action = Action.UNSUPPORTED


@dataclass(slots=True)
class ClusterProtocol:
    """The versions that a process supports, and the newest that it may use. A standalone server may use all."""

    oldest: int = OLDEST_VERSION
    newest: int = NEWEST_VERSION
    active: int = NEWEST_VERSION

    def require(self, version: int, feature: str) -> None:
        """Raise RequestError while a node that does not know `feature` may join the cluster."""
        if self.active < version:
            raise RequestError(
                f"{feature} needs protocol version {version}: upgrade every node, and wait until "
                "cluster.rollback_window_s has passed"
            )


async def admission(meta: MetaStore, protocol: ClusterProtocol) -> tuple[int, Transaction]:
    """Return the version under which a node may register, and the transaction that must accompany its registration.

    Raises IncompatibleReleaseError if the node cannot take part.
    """
    stored = await fetch(meta, ProtocolVersion, PROTOCOL_VERSION)
    if stored is not None and stored.record.value > protocol.newest:
        raise IncompatibleReleaseError(
            f"the cluster has moved to protocol version {stored.record.value}, and this release supports only up to "
            f"{protocol.newest}: run the release of the cluster's other processes"
        )
    if stored is not None and stored.record.value >= protocol.oldest:
        value = encode(stored.record)
        return stored.record.value, Transaction((has_value(PROTOCOL_VERSION, value),), (Put(PROTOCOL_VERSION, value),))
    nodes = await _nodes(meta)
    if behind := [node for node in nodes if node.protocol_version < protocol.oldest]:
        raise IncompatibleReleaseError(
            f"{behind[0].role} {behind[0].node_id} supports only up to protocol version {behind[0].protocol_version}, "
            f"and this release needs at least {protocol.oldest}: upgrade one release at a time, or stop all older "
            "processes first"
        )
    version = _common_version(nodes, protocol) if stored is None else protocol.oldest
    return version, create_or_replace(stored, ProtocolVersion(value=version))


async def _nodes(meta: MetaStore) -> list[NodeRecord]:
    return [one.record for one in await fetch_all(meta, NodeRecord, NODES)]


def _common_version(nodes: Sequence[NodeRecord], protocol: ClusterProtocol) -> int:
    return min((protocol.newest, *(node.protocol_version for node in nodes)))


class VersionUpgrade:
    """Follows the active version while it is below this process's newest, and raises it after `delay_s` (rule 4)."""

    def __init__(
        self, runtime: Runtime, meta: MetaStore, events: Events, protocol: ClusterProtocol, delay_s: float
    ) -> None:
        self._runtime = runtime
        self._meta = meta
        self._events = events
        self._protocol = protocol
        self._delay_s = delay_s
        self._common = (protocol.active, runtime.clock.monotonic_s())
        """The newest version that all nodes support, and since when."""

    def start(self, every_s: float) -> None:
        """Check every `every_s` seconds, unless this process already uses its newest version."""
        protocol = self._protocol
        if protocol.active < protocol.newest:
            self._events.info("protocol.behind", active=protocol.active, newest=protocol.newest)
            Loop(self._runtime, "protocol version", self._check, LoopSchedule(every_s), self._events).start()

    async def _check(self) -> None:
        protocol = self._protocol
        if protocol.active >= protocol.newest:
            return
        stored = await fetch(self._meta, ProtocolVersion, PROTOCOL_VERSION)
        if stored is None:
            return
        version, common = stored.record.value, _common_version(await _nodes(self._meta), protocol)
        now_s = self._runtime.clock.monotonic_s()
        if common != self._common[0]:
            self._common = common, now_s
        if common > version and now_s - self._common[1] >= self._delay_s:
            await run(self._meta, replace(stored, ProtocolVersion(value=common)))
            version = common
        if version > protocol.active:
            protocol.active = min(version, protocol.newest)
            self._events.info("protocol.raised", active=version)
