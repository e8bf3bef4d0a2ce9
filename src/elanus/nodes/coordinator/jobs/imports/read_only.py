"""Keeps a read-only store from waiting for the commit of an import, which only a writable start can complete."""

from __future__ import annotations

from msgspec.structs import replace

from elanus.base.errors import ElanusError
from elanus.meta.catalog import fetch_all
from elanus.meta.manifests import ShardEdit
from elanus.meta.records import IMPORTS, ImportJob
from elanus.meta.store import Compare
from elanus.model.segment import Manifest
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog


async def withdraw_announcements(context: CoordinatorContext, catalog: Catalog, guard: Compare) -> None:
    """Remove the announcements of commits from the manifests. Like all its changes, the store keeps these in memory."""
    jobs = (stored.record for stored in await fetch_all(context.meta, ImportJob, IMPORTS))
    collection_ids = {job.collection_id for job in jobs if not job.state.is_over}
    for collection_id in filter(catalog.database_of, sorted(collection_ids)):
        edits = [ShardEdit(vchannel, _withdraw) for vchannel in catalog.collections[collection_id].record.vchannels]
        try:
            await context.manifests.commit(edits, (guard,))
        except ElanusError as error:  # A damaged collection must not keep the others from being rescued.
            context.events.warning("import.announcement_remains", collection=collection_id, error=error.message)


def _withdraw(manifest: Manifest) -> Manifest:
    if not any(job.commits_after for job in manifest.imports):
        return manifest
    return replace(manifest, imports=tuple(replace(job, commits_after=0) for job in manifest.imports))
