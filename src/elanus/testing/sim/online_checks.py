"""Guarantees about the meta store and the bucket that must always hold, checked on every change.

T8: a former leader or owner changes nothing. Only the channel's owner or the elected coordinator may move a shard's
pointer, the owner moves the replay position, and the elected coordinator changes everything else. The meta store's
state at the time of the change decides who these are, however long the request was in flight. Any process may write
node registrations, node ids, candidacies and the protocol version. While no node is running, operator commands may
change anything.

T9: a committed manifest references only existing objects, and no object referenced by a shard's latest two manifests is
deleted.

T5: a slot of the WAL is deleted only below a truncation marker, or after its run was merged.

U1: the cluster's protocol version is never above the newest that a registered node supports.

Violations are reported through a callback instead of being raised, because the offending process may have moved on.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from elanus.meta.records import (
    ELECTION,
    NODE_ID_BOUND,
    NODES,
    PROTOCOL_VERSION,
    SHARDS,
    Election,
    NodeRecord,
    Pchannel,
    ProtocolVersion,
    ShardPointer,
    decode,
    owner_key,
    replay_key,
)
from elanus.meta.store import Item, WatchBatch
from elanus.model.channel import pchannel_of
from elanus.model.segment import Manifest
from elanus.nodes.coordinator.jobs.garbage_collector import files_of
from elanus.objects import paths
from elanus.testing.history import GuaranteeViolation
from elanus.testing.sim.bucket import Bucket

NOBODY: Final = ""
"""The author of the changes caused by a lease expiry."""
OPERATOR: Final = "operator"
"""The host on which operator commands run."""


class OnlineChecker:
    """Checks T5, T8, T9 and U1 on every change, and calls `found` for each violation."""

    def __init__(self, items: Mapping[str, Item], bucket: Bucket, found: Callable[[GuaranteeViolation], None]) -> None:
        self._items = items
        self._bucket = bucket
        self._found = found
        self._incarnations: dict[int, str] = {}
        self._files: dict[str, set[str]] = {}
        """The objects that each manifest references, including the manifest itself."""
        self._named: dict[str, set[str]] = {}
        """The objects that the latest two manifests of each shard reference."""

    # --- the meta store ---------------------------------------------------------------------------------------------
    def changed(self, change: WatchBatch, by: str) -> None:
        """Check a meta store change made by the process incarnation `by`."""
        for event in change.events:
            key, item = event.key, event.item
            if key.startswith(NODES):
                if item is not None:
                    record = decode(NodeRecord, item.value, key)
                    self._incarnations[record.node_id] = incarnation_at(record.address)
            elif key == PROTOCOL_VERSION:
                if item is not None:
                    self._check_version(decode(ProtocolVersion, item.value, key).value)
            elif by != NOBODY and key not in (ELECTION, NODE_ID_BOUND) and by not in self._entitled(key, by):
                self._found(
                    GuaranteeViolation(f"T8: {by}, which was deposed, changed {key} at revision {change.revision}")
                )
            if key.startswith(SHARDS) and item is None:
                self._named.pop(key.removeprefix(SHARDS), None)
            elif key.startswith(SHARDS) and item is not None:
                self._committed(decode(ShardPointer, item.value, key))

    def _check_version(self, version: int) -> None:
        for key, item in self._items.items():
            if key.startswith(NODES) and decode(NodeRecord, item.value, key).protocol_version < version:
                self._found(GuaranteeViolation(f"U1: {key} is registered, and cannot read protocol version {version}"))

    def _entitled(self, key: str, by: str) -> list[str]:
        """Return the process incarnations that may change the key now."""
        if by.startswith(f"{OPERATOR}."):
            return [] if any(one.startswith(NODES) for one in self._items) else [by]
        if key.startswith(SHARDS):
            return [self._owner(pchannel_of(key.removeprefix(SHARDS))), self._leader()]
        if key.endswith(_REPLAY_ENDING):
            # The coordinator creates it together with the channel.
            return [self._owner(key.split("/")[1]), self._leader()]
        return [self._leader()]

    def _leader(self) -> str:
        item = self._items.get(ELECTION)
        return "nobody" if item is None else self._incarnation(decode(Election, item.value, ELECTION).node_id)

    def _owner(self, pchannel: str) -> str:
        item = self._items.get(owner_key(pchannel))
        return "nobody" if item is None else self._incarnation(decode(Pchannel, item.value, item.key).owner)

    def _incarnation(self, node_id: int) -> str:
        return self._incarnations.get(node_id, f"node {node_id}")

    # --- the bucket -------------------------------------------------------------------------------------------------
    def _committed(self, pointer: ShardPointer) -> None:
        if pointer.dropped:
            self._named.pop(pointer.vchannel, None)
            return
        named = self._objects_of(pointer.file.key)
        gone = sorted(one for one in named if self._bucket.look(one) is None)
        if gone:
            self._found(
                GuaranteeViolation(f"T9: {pointer.vchannel} v{pointer.version} names {gone[:2]}, which are gone")
            )
        before = set() if pointer.previous is None else self._objects_of(pointer.previous.key)
        self._named[pointer.vchannel] = named | before

    def _objects_of(self, manifest_key: str) -> set[str]:
        if manifest_key not in self._files:
            data = self._bucket.look(manifest_key)
            manifest = None if data is None else decode(Manifest, data, manifest_key)
            self._files[manifest_key] = {manifest_key} | (set() if manifest is None else files_of(manifest))
        return self._files[manifest_key]

    def deleted(self, key: str, by: str) -> None:
        """Check the deletion of an object."""
        vchannel = paths.shard_of(key)
        if vchannel is not None and key in self._named.get(vchannel, ()):
            self._found(GuaranteeViolation(f"T9: {by} deleted {key}, which a manifest names"))
        slot = paths.parse_log_slot(key)
        if slot is not None and not self._is_released(key.split("/")[1], *slot):
            self._found(GuaranteeViolation(f"T5: {by} deleted {key}, which is neither truncated nor merged"))

    def _is_released(self, pchannel: str, term: int, sequence: int) -> bool:
        prefix, marker_prefix = paths.log_prefix(pchannel, term), paths.log_truncated_prefix(pchannel)
        for key in self._bucket.stored_keys():
            if key.startswith(marker_prefix) and (term, sequence) < paths.parse_log_truncated(key):
                return True
            if key.startswith(prefix) and (run := paths.parse_log_merged(key)) and run[1] <= sequence < run[2]:
                return True
        return False


_REPLAY_ENDING: Final = replay_key("").rpartition("/")[2]


def incarnation_at(address: str) -> str:
    """Return the process incarnation that listens at a simulated address (see `SimTransport.serve`)."""
    name, _, served = address.partition(":")
    return f"{name}.{served.partition('.')[0]}"
