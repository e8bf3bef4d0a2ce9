"""`elanus rebuild`: a cluster's metadata store that was lost is made again from what its object store holds.

What there is: the newest snapshot of the catalog (`nodes.coordinator.snapshots`); the log, which has every definition
since (`nodes.coordinator.definition_log`); the manifests of every shard. The snapshot's counters and pointers are old.
In this order:

1. Nothing runs, and the metadata store holds no complete catalog.
2. Every log is opened under a term above all that it names, which fences whoever may still write, and is read from
   where it was last truncated: all below is covered by manifests that were committed, and by the snapshot. The catalog
   is brought to the last definition (`draft`).
3. Every shard gets the newest of its manifests whose files are all there. That one may never have been committed. But
   it was built on the last one that was, and its writer could have committed it a moment later: what it says is true,
   and the log still holds what its predecessor did not cover. Of several that followed one manifest, any is as true.
   What it has of partitions that were dropped is taken out.
4. Ids and timestamps go on above the clock, from which the first of them were drawn and which they never outrun, and
   above every name and record.
5. The cluster gets a new id, so that nothing starts on the old metadata store, should it come back.

Rows and definitions are as they were. One that nobody was told of may be there or not. What is known to be lost, as
nodes of older releases log no definitions, is told.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from elanus.app.admin.catalog_replay import Draft
from elanus.app.admin.store_migration import Say, TransferError, write_catalog
from elanus.app.config.settings import Settings
from elanus.app.config.store_urls import open_log, open_meta, open_objects, same_log
from elanus.app.server.process import Host
from elanus.base.errors import CorruptedError, FencedError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import fetch
from elanus.meta.records import (
    CLUSTER,
    ELECTION,
    LOG,
    NODES,
    CatalogSnapshot,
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
from elanus.nodes.coordinator.metadata.ddl import without_partitions
from elanus.objects import paths
from elanus.objects.checksums import checksum, write_file
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.wal.log import SharedLog
from elanus.wal.records import decode_record

TERMS_TRIED_MAX: Final = 64
"""Terms whose opener died before it left anything but a fence."""


@dataclass(frozen=True)
class Rebuilt:
    """What was made. `lost`: what is known to be missing, for people."""

    cluster_id: str
    snapshot: str
    shards: int
    records: int
    lost: tuple[str, ...]


async def rebuild(settings: Settings, environment: Mapping[str, str], say: Say) -> Rebuilt:
    """Make `cluster.meta` again from `cluster.store`. TransferError; CorruptedError naming what is damaged."""
    host, cluster = Host(settings), settings.cluster
    try:
        objects = await open_objects(host.runtime, cluster.store, environment)
        meta = await open_meta(host.runtime, cluster.meta, environment)
        try:
            log = open_log(host.runtime, cluster.wal, objects, environment)
            return await rebuild_meta(host.runtime, meta, objects, log, say, log_url=cluster.wal)
        finally:
            await meta.close()
    finally:
        await host.close()


async def rebuild_meta(
    runtime: Runtime, meta: MetaStore, objects: ObjectStore, log: SharedLog, say: Say, *, log_url: str = ""
) -> Rebuilt:
    """As the module's head says. `log_url` names the log, to be compared with what the snapshot says."""
    await _check_lost(meta)
    name, values = await _newest_snapshot(objects)
    say(f"catalog as of {name}")
    old = Cluster(cluster_id="") if CLUSTER not in values else decode(Cluster, values[CLUSTER], name)
    draft = Draft({key: value for key, value in values.items() if key not in (CLUSTER, ELECTION)}, name)
    kept = draft.get(LogRecord, LOG)
    if kept is not None and log_url and not same_log(kept.url, log_url):
        raise TransferError(f"the cluster's log was on {kept.url}, not on {log_url}: name it by --wal")
    names = await objects.list("")
    for pchannel in draft.pchannels():
        await _read_log(log, pchannel, draft)
        say(f"{pchannel}: {draft.records} records read so far")
    draft.take_changes()
    shards = await _place_shards(runtime, objects, names, draft)
    say(f"{shards} shards")
    draft.raise_bounds(compose(runtime.clock.now_ms()), names)
    cluster_id = await _new_id(runtime, objects, old.cluster_id)
    await write_catalog(meta, objects, draft.values, cluster_id)
    return Rebuilt(cluster_id, name, shards, draft.records, tuple(draft.lost))


async def _check_lost(meta: MetaStore) -> None:
    alive = await meta.range(NODES)
    if alive:
        raise TransferError(f"{len(alive)} processes are running on this metadata store: stop them first")
    if await fetch(meta, Cluster, CLUSTER) is not None:
        raise TransferError("the metadata store is complete: there is nothing to rebuild")


async def _newest_snapshot(objects: ObjectStore) -> tuple[str, dict[str, bytes]]:
    """The newest that can be read."""
    damaged = ""
    for name in sorted(await objects.list(paths.CATALOG_PREFIX), reverse=True):
        try:
            return name, dict(decode(CatalogSnapshot, await objects.get(name), name).values)
        except CorruptedError as error:
            damaged = error.message
    raise TransferError(damaged or "the object store holds no snapshot of a catalog: no cluster was ever defined there")


async def _new_id(runtime: Runtime, objects: ObjectStore, old_id: str) -> str:
    """A new id for the cluster, or the one that an earlier attempt gave it. Its record here is gone afterwards."""
    try:
        kept = (await objects.get(paths.CLUSTER)).decode()
    except ObjectNotFoundError:
        return runtime.random.token()
    if kept != old_id:
        return kept
    await objects.delete(paths.CLUSTER)
    return runtime.random.token()


# --- the logs -------------------------------------------------------------------------------------------------------
async def _read_log(log: SharedLog, pchannel: str, draft: Draft) -> None:
    """Take the log over and read it; the draft gets its records, its term and where replay starts."""
    known = draft.get(ReplayFrom, replay_key(pchannel)) or ReplayFrom(name=pchannel)
    term, begins = await log.extent(pchannel)
    replay_from = max(known.position, begins)
    for _ in range(TERMS_TRIED_MAX):
        term += 1
        try:
            writer = await log.open(pchannel, term, replay_from, _confirmed)
            break
        except FencedError:
            continue
    else:
        raise TransferError(f"{pchannel}: its log is being opened again and again: stop every process of the cluster")
    async for _, data in log.read(pchannel, replay_from):
        record = decode_record(data)
        draft.saw(record)
    await writer.close()
    draft.put(Pchannel(name=pchannel, term=term))
    draft.put(ReplayFrom(name=pchannel, position=replay_from))


async def _confirmed() -> None:
    """The confirmation of a term: there is no metadata store in which it could be another's."""


# --- the shards -----------------------------------------------------------------------------------------------------
async def _place_shards(runtime: Runtime, objects: ObjectStore, names: Sequence[str], draft: Draft) -> int:
    """A pointer for each shard; how many. CorruptedError."""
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
    """The shard's newest whole manifest."""
    for version in sorted(versions, reverse=True):
        found = [await _read_manifest(objects, name) for name in versions[version]]
        whole = [(manifest, file) for manifest, file in found if {one.key for one in manifest.files} <= there]
        if whole:
            return max(whole, key=lambda one: newest_first(one[0]))
    raise CorruptedError(f"{pchannel_of(vchannel)}: shard {vchannel} has no manifest whose files are all there")


def newest_first(manifest: Manifest) -> tuple[int, int, Position, str]:
    """Of manifests that followed the same one, what prefers the farthest."""
    return len(manifest.dropped_partitions), manifest.intent_id, manifest.flushed_through, manifest.token


async def _write_without(
    runtime: Runtime, objects: ObjectStore, manifest: Manifest, partition_ids: set[int], draft: Draft
) -> tuple[Manifest, FileRef]:
    """The next manifest, after the drop of these partitions: it was defined, and its own manifest may be missing."""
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
