"""A startup check that an object store really implements put-if-absent.

Some stores ignore the condition of a conditional write, and some gateways check and write non-atomically. On either,
two owners of a WAL could both believe that they won a slot, so such a store is rejected.
"""

from __future__ import annotations

import asyncio
from typing import Final

from elanus.base.errors import Action, ElanusError
from elanus.objects.remote import RemoteObjectStore, StoreRefusesError
from elanus.objects.store import ObjectExistsError, ObjectStore

WRITERS: Final = 8
_CONTENT_BYTES: Final = 10_000


class UnsafeStoreError(ElanusError):
    """The object store accepts a second write of different bytes under one key. Nothing was started."""

    code = 1001
    action = Action.UNSUPPORTED


async def probe(store: ObjectStore, key: str, *, needs_deletes: bool = True) -> None:
    """Race `WRITERS` puts of different bytes on an unused key, then put once more. Delete the key afterwards.

    Raises UnsafeStoreError unless exactly one put succeeds and its bytes are the ones stored. A store that refuses
    the delete is accepted unless `needs_deletes` is set. A remote store also learns how it words a 404.
    """
    contents = [bytes([writer]) * _CONTENT_BYTES for writer in range(WRITERS)]
    outcomes = await asyncio.gather(*(store.put(key, content) for content in contents), return_exceptions=True)
    for outcome in outcomes:
        if outcome is not None and not isinstance(outcome, ObjectExistsError):
            raise outcome
    winners = [writer for writer, outcome in enumerate(outcomes) if outcome is None]
    if len(winners) != 1:
        raise UnsafeStoreError(
            f"conditional writes do not work: {len(winners)} of {WRITERS} concurrent puts of one key succeeded"
        )
    try:
        await store.put(key, b"second")
    except ObjectExistsError:
        pass
    else:
        raise UnsafeStoreError("conditional writes do not work: an existing key was overwritten")
    if await store.get(key) != contents[winners[0]]:
        raise UnsafeStoreError("conditional writes do not work: the bytes of a rejected put were stored")
    if isinstance(store, RemoteObjectStore):
        await store.learn_missing_wording(key)
    try:
        await store.delete(key)
    except StoreRefusesError:
        if needs_deletes:
            raise
