"""`elanus rebuild`: reconstructs a cluster's lost meta store from its object store.

The inputs are the newest catalog checkpoint (`nodes.coordinator.metadata.catalog_checkpoints`), the WAL with all DDL
since then (`nodes.coordinator.metadata.ddl_log`), and every shard's manifests. The checkpoint's counters and manifest
pointers are stale. The steps are:

1. Check that nothing is running and that the meta store has no complete catalog.
2. Open every WAL under a term above all that it contains, which fences any remaining writer, and read it from its
   truncation point. Everything below is covered by committed manifests and the checkpoint. Replay the DDL onto the
   catalog (`catalog_replay`).
3. Point each shard at its newest manifest whose files all exist. It may never have been committed. But it was built on
   the last committed one, and its writer could have committed it a moment later, so its contents are valid, and the WAL
   still holds what its predecessor did not cover. Several successors of one manifest are equally valid. Remove dropped
   partitions from it.
4. Raise ids and timestamps above the clock, from which they were first derived and which they never outrun, and above
   every file name and record.
5. Give the cluster a new id, so that nothing starts on the old meta store if it comes back.

All rows and DDL are recovered; an unacknowledged operation may or may not be. Known losses are reported, since nodes of
older releases do not log DDL.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.app.admin.store_migration import PrintLine, TransferError, write_catalog
from elanus.app.config.settings import Settings
from elanus.app.config.store_urls import open_log, open_meta, open_objects, same_log
from elanus.app.server.process import Host
from elanus.base.errors import CorruptedError, FencedError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import decode_snapshot, fetch
from elanus.meta.records import (
    CLUSTER,
    ELECTION,
    LOG,
    NODES,
    Cluster,
    CollectionState,
    LogRecord,
    Pchannel,
    ReplayFrom,
    ShardPointer,
    decode,
    encode,
    owner_key,
    replay_key,
)
from elanus.meta.store import MetaStore
from elanus.model.channel import Position, pchannel_of
from elanus.model.segment import FileRef, Manifest
from elanus.model.timestamp import compose
from elanus.nodes.coordinator.metadata.catalog_checkpoints import checkpoint_keys
from elanus.nodes.coordinator.metadata.ddl import without_partitions
from elanus.objects import paths
from elanus.objects.checksums import checksum, write_file
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.wal.log import SharedLog
from elanus.wal.records import decode_record

TERMS_TRIED_MAX: Final = 64
"""Terms to skip whose opener crashed after writing only a fence."""


@dataclass(frozen=True)
class RebuildReport:
    """The result of a rebuild. `lost` describes what is known to be missing, for display."""

    cluster_id: str
    snapshot: str
    shards: int
    records: int
    lost: tuple[str, ...]


async def rebuild(settings: Settings, environment: Mapping[str, str], print_line: PrintLine) -> RebuildReport:
    """Rebuild `cluster.meta` from `cluster.store`. Raises TransferError, or CorruptedError naming what is damaged."""
    host, cluster = Host(settings), settings.cluster
    try:
        objects = await open_objects(host.runtime, cluster.store, environment)
        meta = await open_meta(host.runtime, cluster.meta, environment)
        try:
            log = open_log(host.runtime, cluster.wal, objects, environment)
            return await rebuild_meta(host.runtime, meta, objects, log, print_line, log_url=cluster.wal)
        finally:
            await meta.close()
    finally:
        await host.close()


async def rebuild_meta(
    runtime: Runtime, meta: MetaStore, objects: ObjectStore, log: SharedLog, print_line: PrintLine, *, log_url: str = ""
) -> RebuildReport:
    """Rebuild `meta` from the object store and the WAL. `log_url` is checked against the checkpoint."""
    await _check_lost(meta)
    name, values = await newest_snapshot(objects)
    print_line(f"catalog as of {name}")
    old = Cluster(cluster_id="") if CLUSTER not in values else decode(Cluster, values[CLUSTER], name)
    draft = CatalogDraft({key: value for key, value in values.items() if key not in (CLUSTER, ELECTION)}, name)
    stored = draft.get(LogRecord, LOG)
    if stored is not None and log_url and not same_log(stored.url, log_url):
        raise TransferError(f"the cluster's log was on {stored.url}, not on {log_url}: pass it with --wal")
    names = await objects.list("")
    for pchannel in draft.pchannels():
        await _read_log(log, pchannel, draft)
        print_line(f"{pchannel}: {draft.records} records read so far")
    draft.take_changes()
    shards = await _assign_shards(runtime, objects, names, draft)
    print_line(f"{shards} shards")
    draft.raise_bounds(compose(runtime.clock.now_ms()), names)
    cluster_id = await _new_id(runtime, objects, old.cluster_id)
    await write_catalog(meta, objects, draft.values, cluster_id)
    return RebuildReport(cluster_id, name, shards, draft.records, tuple(draft.lost))


async def _check_lost(meta: MetaStore) -> None:
    alive = await meta.range(NODES)
    if alive:
        raise TransferError(f"{len(alive)} processes are running on this metadata store: stop them first")
    if await fetch(meta, Cluster, CLUSTER) is not None:
        raise TransferError("the metadata store is complete: there is nothing to rebuild")


async def newest_snapshot(objects: ObjectStore) -> tuple[str, dict[str, bytes]]:
    """Return the name and contents of the newest readable checkpoint."""
    damaged = ""
    for name in reversed(await checkpoint_keys(objects)):
        try:
            return name, dict(decode_snapshot(await objects.get(name), name).values)
        except CorruptedError as error:
            damaged = error.message
    raise TransferError(damaged or "the object store holds no snapshot of a catalog: no cluster was ever defined there")


async def _new_id(runtime: Runtime, objects: ObjectStore, old_id: str) -> str:
    """Return a new cluster id, or the one from an earlier attempt. The old id's object is deleted."""
    try:
        stored = (await objects.get(paths.CLUSTER)).decode()
    except ObjectNotFoundError:
        return runtime.random.token()
    if stored != old_id:
        return stored
    await objects.delete(paths.CLUSTER)
    return runtime.random.token()


# --- the WAL --------------------------------------------------------------------------------------------------------
async def _read_log(log: SharedLog, pchannel: str, draft: CatalogDraft) -> None:
    """Fence and read a channel's WAL, adding its records, term and replay position to the draft."""
    known = draft.get(ReplayFrom, replay_key(pchannel)) or ReplayFrom(name=pchannel)
    term, begins = await log.extent(pchannel)
    replay_from = max(known.position, begins)
    for _ in range(TERMS_TRIED_MAX):
        term += 1
        try:
            writer = await log.open(pchannel, term, replay_from, _confirm_term)
            break
        except FencedError:
            continue
    else:
        raise TransferError(f"{pchannel}: another process keeps reopening its WAL: stop every process of the cluster")
    async for _, data in log.read(pchannel, replay_from):
        record = decode_record(data)
        draft.saw(record)
    await writer.close()
    draft.put(Pchannel(name=pchannel, term=term))
    draft.put(ReplayFrom(name=pchannel, position=replay_from))


async def _confirm_term() -> None:
    """Confirm a term trivially: there is no meta store in which another node could hold it."""


# --- the shards -----------------------------------------------------------------------------------------------------
async def _assign_shards(runtime: Runtime, objects: ObjectStore, names: Sequence[str], draft: CatalogDraft) -> int:
    """Add a manifest pointer for each shard and return their count. Raises CorruptedError."""
    there = set(names)
    candidates: dict[str, dict[int, list[str]]] = {}
    for name in names:
        parsed = paths.parse_manifest(name)
        if parsed is not None:
            candidates.setdefault(parsed.vchannel, {}).setdefault(parsed.version, []).append(name)
    count = 0
    for collection in draft.collections():
        if collection.state is CollectionState.DROPPING:
            draft.drop(collection)
            continue
        if not any(vchannel in candidates for vchannel in collection.vchannels):
            draft.lost.append(f"collection {collection.name} ({collection.collection_id}): it has no files: dropped")
            draft.drop(collection)
            continue
        for vchannel in collection.vchannels:
            manifest, file = await _newest_manifest(objects, vchannel, candidates.get(vchannel, {}), there)
            draft.timestamp_max = max(draft.timestamp_max, manifest.timestamp_max)
            draft.id_max = max([draft.id_max, *(entry.segment_id for entry in manifest.segments)])
            gone = draft.dropped_partitions.get(collection.collection_id, set())
            if not gone <= set(manifest.dropped_partitions):
                manifest, file = await _write_without(runtime, objects, manifest, gone, draft)
            draft.put(
                ShardPointer(
                    vchannel=vchannel,
                    collection_id=manifest.collection_id,
                    version=manifest.version,
                    token=manifest.token,
                    file=file,
                    flushed_through=manifest.flushed_through,
                )
            )
            count += 1
    return count


async def _newest_manifest(
    objects: ObjectStore, vchannel: str, versions: Mapping[int, Sequence[str]], there: set[str]
) -> tuple[Manifest, FileRef]:
    """Return the shard's newest manifest whose files all exist."""
    for version in sorted(versions, reverse=True):
        found = [await _read_manifest(objects, name) for name in versions[version]]
        whole = [(manifest, file) for manifest, file in found if {one.key for one in manifest.files} <= there]
        if whole:
            return max(whole, key=lambda one: newest_first(one[0]))
    raise CorruptedError(f"{pchannel_of(vchannel)}: shard {vchannel} has no manifest whose files are all there")


def newest_first(manifest: Manifest) -> tuple[int, int, Position, str]:
    """Return a sort key that ranks sibling manifests by how far they have advanced."""
    return len(manifest.dropped_partitions), manifest.intent_id, manifest.flushed_through, manifest.token


async def _write_without(
    runtime: Runtime, objects: ObjectStore, manifest: Manifest, partition_ids: set[int], draft: CatalogDraft
) -> tuple[Manifest, FileRef]:
    """Write a successor manifest without these partitions, whose drop was logged but whose manifest may be missing."""
    channel = draft.get(Pchannel, owner_key(pchannel_of(manifest.vchannel)))
    assert channel is not None
    token = paths.owner_of_term(channel.term).token(runtime.random.token())
    manifest = msgspec.structs.replace(
        without_partitions(partition_ids)(manifest), version=manifest.version + 1, token=token
    )
    key = paths.manifest(manifest.collection_id, manifest.vchannel, manifest.version, token)
    return manifest, await write_file(runtime, objects, key, encode(manifest))


async def _read_manifest(objects: ObjectStore, name: str) -> tuple[Manifest, FileRef]:
    data = await objects.get(name)
    return decode(Manifest, data, name), FileRef(name, len(data), checksum(data))
