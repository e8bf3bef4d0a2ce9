"""The truncation records of a WAL on a broker, which are kept in the object store.

A topic that Elanus has truncated looks like one whose broker has deleted messages. The meta store tells them apart, but
`elanus rebuild` has none. So an owner records each truncation before it makes it, and the topic must hold everything
from the newest record's position on.
"""

from __future__ import annotations

import msgspec

from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import Position
from elanus.objects import paths
from elanus.objects.store import ObjectStore, delete_all
from elanus.wal.log import TruncationNote


class BrokerTruncation(msgspec.Struct, frozen=True, kw_only=True):
    """Committed manifests cover every record through `position`."""

    position: Position
    owner_term: int
    note: TruncationNote


async def write_truncation(runtime: Runtime, objects: ObjectStore, pchannel: str, truncation: BrokerTruncation) -> None:
    """Store a record, and delete those that sort below it. So the newest survives even if a former owner writes too."""
    key = paths.broker_truncation(pchannel, truncation.position, truncation.owner_term, runtime.random.token())
    await objects.put(key, msgspec.msgpack.encode(truncation))
    keys = await objects.list(paths.broker_truncation_prefix(pchannel))
    await delete_all(objects, [other for other in keys if other < key])


async def read_truncation(objects: ObjectStore, pchannel: str) -> BrokerTruncation | None:
    """Return the newest record of a stopped cluster, or None if it has none. Raises CorruptedError."""
    key = max(await objects.list(paths.broker_truncation_prefix(pchannel)), default=None)
    if key is None:
        return None
    try:
        return msgspec.msgpack.decode(await objects.get(key), type=BrokerTruncation)
    except msgspec.DecodeError as error:
        raise CorruptedError(f"{key}: {error}") from error
