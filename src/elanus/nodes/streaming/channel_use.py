"""Tells whether anything can depend on the WAL of a channel that no node has open."""

from __future__ import annotations

from elanus.meta.catalog import ChannelRecords, fetch, stored
from elanus.meta.records import (
    COLLECTIONS,
    INTENTS,
    LAST_DEFINITION,
    SAVED_DEFINITION,
    Intent,
    LastDefinition,
    SavedDefinition,
)
from elanus.meta.store import MetaStore
from elanus.objects.store import ObjectStore
from elanus.wal.mq.truncations import read_truncation


async def is_unused(meta: MetaStore, objects: ObjectStore, record: ChannelRecords) -> bool:
    """Return whether neither a replay nor `elanus rebuild` can need a record of the channel's WAL on a broker.

    It must have no shard, none may be in creation, and a catalog checkpoint must cover all DDL. The meta store decides
    that only if it is as new as the last truncation: an older copy would not know the shards that were created since.
    """
    pchannel = record.owner.record.name
    truncation = await read_truncation(objects, pchannel)
    if truncation is None or truncation.position > record.replay_from.record.position:
        return False
    vchannel_prefix = f"{pchannel}_".encode()  # Records contain their shards' names verbatim.
    # Intents first: one transaction removes an intent and creates its collection.
    for item in await meta.range(INTENTS):
        if vchannel_prefix in item.value or stored(Intent, item).record.may_change_any_collection:
            return False
    if any(vchannel_prefix in item.value for item in await meta.range(COLLECTIONS)):
        return False
    last = await fetch(meta, LastDefinition, LAST_DEFINITION)
    saved = await fetch(meta, SavedDefinition, SAVED_DEFINITION)
    return last is None or (saved is not None and saved.record.number >= last.record.number)
