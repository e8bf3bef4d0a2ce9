"""The cluster id, which pairs a meta store with its object store. Nothing starts on a mismatch.

The object store's copy is created first, with put-if-absent, and the meta store's is copied from it with
compare-and-set. Processes that start concurrently on empty stores thus agree on one id. A meta store without an id,
paired with an object store that has data, was lost or belongs to another cluster.
"""

from __future__ import annotations

from contextlib import suppress

from elanus.app.config.object_store_urls import same_log
from elanus.base.errors import Action, CorruptedError, ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import ConflictError, create, fetch, run
from elanus.meta.records import CLUSTER, LOG, PCHANNELS, PROMOTED, Cluster, LogRecord, PromotionRecord
from elanus.meta.store import MetaStore
from elanus.objects import paths
from elanus.objects.store import ObjectExistsError, ObjectNotFoundError, ObjectStore


class MovedError(ElanusError):
    """The store or its WAL has been moved elsewhere. Nothing was started."""

    code = 5
    action = Action.FIX_REQUEST


class ForeignStoreError(CorruptedError):
    """The meta store and the object store do not belong together: one is from another cluster, or was lost."""

    action = Action.FIX_REQUEST


async def settle_cluster_id(runtime: Runtime, meta: MetaStore, objects: ObjectStore, *, meta_name: str) -> str:
    """Return the cluster id, creating it if both stores are new.

    Raises ForeignStoreError, naming `meta_name` (a file or an address), if the stores do not match, or MovedError.
    """
    await check_not_moved(meta)
    stored = await fetch(meta, Cluster, CLUSTER)
    recorded = await read_cluster_id(objects)
    if stored is None and not recorded:
        with suppress(ObjectExistsError):
            await objects.put(paths.CLUSTER, runtime.random.token().encode())
        recorded = await read_cluster_id(objects)
    if stored is None and not await objects.list(paths.COLLECTIONS_PREFIX):
        with suppress(ConflictError):
            await run(meta, create(Cluster(cluster_id=recorded)))
        stored = await fetch(meta, Cluster, CLUSTER)
    if stored is None:
        raise ForeignStoreError(
            f"{meta_name} knows nothing of the data in the object store: it belongs to another store, or "
            "its contents were lost (for a cluster, run `elanus rebuild`)"
        )
    if stored.record.cluster_id != recorded:
        raise ForeignStoreError(f"{meta_name} and objects/{paths.CLUSTER}.object name different stores")
    return recorded


async def check_not_moved(meta: MetaStore) -> None:
    """Raise MovedError if the store was promoted or demoted."""
    moved = await fetch(meta, PromotionRecord, PROMOTED)
    if moved is not None:
        raise MovedError(f"this store was moved to {moved.record.target}; the copy left here can no longer be started")


async def check_not_standalone(meta: MetaStore, objects: ObjectStore) -> None:
    """Raise ForeignStoreError if a new cluster is about to start in the bucket of a standalone server."""
    if await fetch(meta, Cluster, CLUSTER) is None and await objects.stat(paths.server_claim(1)) is not None:
        raise ForeignStoreError(
            "a standalone server created this object store: give it to the cluster with `elanus promote`, or run "
            "`elanus rebuild` if that was done and etcd is lost"
        )


async def settle_log(meta: MetaStore, url: str) -> None:
    """Check that `url` is the cluster's WAL, recording it for a new cluster. Raises MovedError otherwise."""
    if await fetch(meta, LogRecord, LOG) is None and not await meta.range(PCHANNELS):
        with suppress(ConflictError):
            await run(meta, create(LogRecord(url=url, known=(url,))))
    stored = await fetch(meta, LogRecord, LOG)
    if stored is None:  # an older cluster; a wrong WAL then fails at replay
        return
    recorded = stored.record
    if recorded.elsewhere:
        urls = " and ".join(sorted({recorded.url, *recorded.elsewhere.values()}))
        raise MovedError(f"the log is partly on {urls}: let `elanus move-log` finish")
    if not same_log(recorded.url, url):
        raise MovedError(f"the log is on {recorded.url}, not on {url}: start with `--wal {recorded.url}`")


async def read_cluster_id(objects: ObjectStore) -> str:
    """Return the id in the object store, or an empty string."""
    try:
        return (await objects.get(paths.CLUSTER)).decode(errors="replace")
    except ObjectNotFoundError:
        return ""
