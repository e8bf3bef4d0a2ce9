"""A simulated S3 bucket shared by all hosts. It answers 200, 404, 412, 409 or 503, possibly late or not at all.

The bucket itself is correct (a put to an existing key is rejected atomically), but the path to it is unreliable.
`BucketClient` behaves as a careful S3 client must: it retries a put after a transient error or a lost response, and on
412 it compares the content, since the first attempt may have succeeded. It gives up with `StorageError`, and the put
may still take effect afterwards, because a request can be in flight long after its sender has stopped waiting.

Listings may be stale, as in some real stores, so correctness must never depend on them.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections import deque
from collections.abc import Callable
from typing import Final

from elanus.base.errors import StorageError
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import (
    Content,
    ObjectExistsError,
    ObjectInfo,
    ObjectNotFoundError,
    RequestListener,
    buffers,
    ignore_request,
)
from elanus.testing.fakes.slow_link import SlowLink
from elanus.testing.history import ObjectHistory
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.loop import current_incarnation, nap
from elanus.testing.sim.trace import Trace

ATTEMPTS_MAX: Final = 3
GET_S: Final = (0.0005, 0.002)
PUT_S: Final = (0.002, 0.008)
ATTEMPT_S: Final = 5.0
LATE_S_MAX: Final = 4.0
LIST_LAG_S: Final = 2.0
_RETAINED_CHANGES_MAX: Final = 4096


class BucketFaults:
    """The current probabilities of bucket faults for one host."""

    def __init__(self) -> None:
        self.calm()

    def calm(self) -> None:
        """Clear all faults."""
        self.unavailable = 0.0
        """503; the request has no effect."""
        self.conflict = 0.0
        """409; the request has no effect because another client is writing the key."""
        self.lost_reply = 0.0
        """The put succeeds but its response is lost; the retry gets 412."""
        self.late = 0.0
        """The put takes effect after the client has given up."""
        self.stale_list = 0.0
        self.slow_s = 0.0
        self.is_silent = False
        """No request gets an answer, so each attempt takes `ATTEMPT_S` to fail."""
        self.refused_write = 0.0
        """403 for a put, as with credentials that may only read."""


class Bucket:
    """The stored objects, and a log of recent additions and removals."""

    def __init__(self, rng: random.Random, trace: Trace, history: ObjectHistory) -> None:
        self.store = MemoryObjectStore()
        self.history = history
        self.rng = rng
        self.trace = trace
        self._loop = asyncio.get_running_loop()
        self._changes: deque[tuple[float, str, bool]] = deque(maxlen=_RETAINED_CHANGES_MAX)
        self._contents: dict[str, bytes] = {}
        self.damaged: dict[str, str] = {}
        """The objects that clients now find `flipped`, `truncated` or `missing`."""
        self.seen_deletes: list[Callable[[str, str], None]] = []
        """Callbacks for each deletion, called with the key and the host's name."""
        self._faults: dict[str, BucketFaults] = {}

    def faults(self, name: str) -> BucketFaults:
        """Return the host's mutable fault rates."""
        return self._faults.setdefault(name, BucketFaults())

    def calm(self) -> None:
        """Clear the faults of all hosts."""
        for faults in self._faults.values():
            faults.calm()

    async def put(self, key: str, content: bytes) -> None:
        """Store an object atomically. `ObjectExistsError` corresponds to 412."""
        known = await self.store.stat(key)
        await self.store.put(key, content)
        if known is None:
            self.history.note(key, content)
            self._contents[key] = content
            self._changes.append((self._loop.time(), key, True))

    async def delete(self, key: str, by: str) -> None:
        """Delete an object atomically."""
        if await self.store.stat(key) is not None:
            self.history.deleted.add(key)
            await self.store.delete(key)
            del self._contents[key]
            self._changes.append((self._loop.time(), key, False))
            for notify in self.seen_deletes:
                notify(key, by)

    def stored_keys(self) -> list[str]:
        """Return all keys, bypassing latency and faults."""
        return sorted(self._contents)

    def look(self, key: str) -> bytes | None:
        """Return an object's content or None, bypassing latency and faults."""
        return self._contents.get(key)

    async def list(self, prefix: str, lag_s: float) -> list[str]:
        """Return the keys as they were `lag_s` ago."""
        keys = set(await self.store.list(prefix))
        for at_s, key, added in reversed(self._changes):
            if at_s < self._loop.time() - lag_s:
                break
            if key.startswith(prefix):
                (keys.discard if added else keys.add)(key)
        return sorted(keys)

    def put_later(self, key: str, content: bytes) -> None:
        """Apply a put after a random delay, when its client has stopped waiting."""
        nobody = contextvars.Context()
        self._loop.call_later(self.rng.random() * LATE_S_MAX, self._land, key, content, context=nobody)

    def _land(self, key: str, content: bytes) -> None:
        self.trace.note("bucket", "late put", key)
        landing = self._loop.create_task(self._land_now(key, content))
        landing.add_done_callback(lambda task: task.exception())

    async def _land_now(self, key: str, content: bytes) -> None:
        try:
            await self.put(key, content)
        except ObjectExistsError:
            self.trace.note("bucket", "412", key)


class BucketClient:
    """The `store.ObjectStore` of one process. With a `link`, its reads take time in proportion to their bytes."""

    def __init__(self, bucket: Bucket, host: Host, link: SlowLink | None = None) -> None:
        self._link = link
        self._bucket = bucket
        self.host = host
        self._faults = bucket.faults(host.name)
        self._listener: RequestListener = ignore_request

    def watch_requests(self, listener: RequestListener) -> None:
        self._listener = listener

    async def put(self, key: str, data: Content) -> None:
        content = b"".join(buffers(data))
        for _ in range(ATTEMPTS_MAX):
            is_confirmed = await self._put_once(key, content)
            self._listener(is_write=True, has_failed=not is_confirmed)
            if is_confirmed:
                return
            await self._travel((0.01, 0.05))
        raise StorageError(f"put {key}: no answer from the bucket")

    async def _put_once(self, key: str, content: bytes) -> bool:
        """Try once and return whether the put is confirmed. Raises `ObjectExistsError` if other content exists."""
        faults = self._faults
        await self._travel(PUT_S)
        if await self._times_out(key) or self._strikes("object_403", faults.refused_write, key):
            return False
        if self._strikes("object_503", faults.unavailable, key) or self._strikes("object_409", faults.conflict, key):
            return False
        if self._strikes("object_late", faults.late, key):
            self._bucket.put_later(key, content)
            raise StorageError(f"put {key}: no answer from the bucket")
        await self._bucket.put(key, content)
        if self._strikes("object_412", faults.lost_reply, key):
            return False
        await self._travel(GET_S)
        return True

    async def get(self, key: str) -> bytes:
        await self._call(key)
        return await self._receive(key, self._as_damaged(key, await self._bucket.store.get(key)))

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        await self._call(key)
        if key in self._bucket.damaged:
            return self._as_damaged(key, await self._bucket.store.get(key))[offset : offset + length]
        return await self._receive(key, await self._bucket.store.get_range(key, offset, length))

    async def _receive(self, key: str, data: bytes) -> bytes:
        if self._link is not None:
            await self._link.carry(key, len(data))
        return data

    def _as_damaged(self, key: str, data: bytes) -> bytes:
        damage, middle = self._bucket.damaged.get(key), len(data) // 2
        if damage is None:
            return data
        self._bucket.trace.strike("damage", self.host.role, self.host.name, f"{key} {damage}")
        if damage == "missing":
            raise ObjectNotFoundError(f"object {key} not found")
        return (
            data[:middle] if damage == "truncated" else data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]
        )

    async def list(self, prefix: str) -> list[str]:
        await self._call(prefix)
        stale = self._strikes("object_stale", self._faults.stale_list, prefix)
        return await self._bucket.list(prefix, LIST_LAG_S if stale else 0.0)

    async def delete(self, key: str) -> None:
        await self._call(key)
        await self._bucket.delete(key, self.host.name)
        self._bucket.trace.note(self.host.name, "delete", key)

    async def stat(self, key: str) -> ObjectInfo | None:
        await self._call(key)
        return await self._bucket.store.stat(key)

    async def map(self, key: str) -> memoryview:
        return memoryview(await self.get(key))

    def local_path(self, key: str) -> str | None:
        return None

    async def _call(self, key: str) -> None:
        """Simulate a round trip, retrying a few times on 503."""
        for _ in range(ATTEMPTS_MAX):
            await self._travel(GET_S)
            has_failed = await self._times_out(key) or self._strikes("object_503", self._faults.unavailable, key)
            self._listener(is_write=False, has_failed=has_failed)
            if not has_failed:
                return
        raise StorageError(f"{key}: no answer from the bucket")

    async def _times_out(self, key: str) -> bool:
        if not self._faults.is_silent:
            return False
        self._bucket.trace.strike("object_silent", self.host.role, self.host.name, key)
        await self._travel((ATTEMPT_S, ATTEMPT_S))
        return True

    async def _travel(self, between_s: tuple[float, float]) -> None:
        rng, least = self._bucket.rng, between_s[0]
        await nap(least + rng.random() * (between_s[1] - least + self._faults.slow_s))
        incarnation = current_incarnation()
        if incarnation is not None:
            incarnation.check()

    def _strikes(self, fault: str, likely: float, key: str) -> bool:
        if likely and self._bucket.rng.random() < likely:
            self._bucket.trace.strike(fault, self.host.role, self.host.name, key)
            return True
        return False
