"""Faults that the server must contain: damaged files, and WAL records that cannot be applied.

Both strike the collection that the workload shares. The definer's collections are left alone, so any refusal that it
meets is a failure of containment. A simulated operator takes the documented ways out: it puts damaged files back when
the fault ends, and restarts each streaming node that has a quarantined shard.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Final, Protocol

from elanus.app.distributed.member import ClusterProcess
from elanus.base.errors import ElanusError
from elanus.model.channel import Position
from elanus.model.wal_records import WriteRecord
from elanus.nodes.streaming.shard import Shard
from elanus.objects import paths
from elanus.testing.sim.bucket import Bucket
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.trace import Trace
from elanus.testing.sim.workload import MAIN

OPERATOR_EVERY_S: Final = 1.0


class Cluster(Protocol):
    """What these faults need of the simulated cluster."""

    trace: Trace
    bucket: Bucket
    hosts: dict[str, Host]
    processes: dict[str, ClusterProcess]

    def crash(self, host: Host) -> None:
        """Kill the host's process and schedule its restart."""
        ...


class InjectedApplyError(ElanusError):
    """Raised by a shard after it has applied part of a record."""


class Saboteur:
    """Injects these faults into a cluster."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._operate()

    def damage_files(self, share: float) -> Callable[[], None]:
        """Damage a share of the shared collection's files, and return the function that puts them back."""
        bucket = self._cluster.bucket
        keys = [key for key in bucket.stored_keys() if paths.collection_of(key)]
        first_id = min(map(paths.collection_of, keys), default=0)
        chosen = {
            key: self._rng.choice(("flipped", "truncated", "missing"))
            for key in keys
            if paths.collection_of(key) == first_id and self._rng.random() < share
        }
        bucket.damaged.update(chosen)

        def restore() -> None:
            for key in chosen:
                bucket.damaged.pop(key, None)

        return restore

    def fail_next_write(self, host: Host) -> Callable[[], None] | None:
        """Make a shard on the host apply only the deletes of a write and then fail. Return what disarms it."""
        shards = [shard for shard in self._shards(host.name) if shard.schema.name == MAIN]
        if not shards:
            return None
        shard = self._rng.choice(shards)

        def apply(record: WriteRecord, position: Position) -> None:
            Shard.apply(shard, replace(record, batch=None), position)
            self._cluster.trace.strike("apply_error", host.role, host.name, shard.vchannel)
            raise InjectedApplyError("an injected fault")

        vars(shard)["apply"] = apply
        return lambda: vars(shard).pop("apply", None)

    def _shards(self, host_name: str) -> list[Shard]:
        process = self._cluster.processes.get(host_name)
        return [] if process is None or process.streaming is None else process.streaming.shards()

    def _operate(self) -> None:
        cluster = self._cluster
        for name, host in cluster.hosts.items():
            if any(shard.quarantine for shard in self._shards(name)):
                cluster.trace.note(name, "restarted by the operator", "")
                cluster.crash(host)
        asyncio.get_running_loop().call_later(OPERATOR_EVERY_S, self._operate, context=contextvars.Context())
