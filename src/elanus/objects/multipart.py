"""Multipart uploads, which send a large object over several connections, and survive unreliable links.

A collection's file is uploaded straight to its key, because that contains its writer's token: no other bytes compete
for it. The rest of this text concerns all other keys.

An interrupted request starts over, so on a flaky link a large put never finishes. In a multipart upload only the
affected part starts over. But obstore completes a multipart upload unconditionally, although S3 supports a condition.
So the object is uploaded under a temporary key and then copied to its real key on the server side. S3 makes that copy
atomically, and only if the key is unused.

Some S3-compatible stores do not support conditional copies, so support is probed before it is relied on. Azure shows
readers an empty object during a copy, so this is not used for Azure.

Temporary keys left by a crash are garbage-collected like spilled results. A cancelled upload is aborted. If its
process is killed or its store fails, its parts are invisible, and must be removed by a lifecycle rule of the bucket.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Any, Final

from elanus.base.errors import StorageError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import mark_retrieved, wait_shielded, wait_until_done
from elanus.objects import paths
from elanus.objects.store import Content, buffers, size_of

PART_BYTES: Final = 8 * MIB
PARTS_MAX: Final = 10_000
"""S3's limit for one object. The parts of an object above 78 GiB grow to stay within it."""
PARTS_AT_ONCE: Final = 4
PART_RETRIES_MAX: Final = 10
ABORT_S_MAX: Final = 20.0
"""How long a cancelled upload waits for its parts in flight, and for its abort."""
TEMPORARY_KEY_TTL_MS: Final = 24 * 3600 * 1000
"""Lifetime of a temporary key, long enough for an upload in progress."""


class CopiesUnsafeError(StorageError):
    """The store cannot copy, or its copies overwrite existing keys. Nothing was stored under the object's key."""


async def slice_into_parts(data: Content) -> AsyncIterator[memoryview]:
    """Yield the bytes in chunks of at most a part's size. obstore applies its limits only between two chunks."""
    for view in buffers(data):
        for start in range(0, view.nbytes, PART_BYTES):
            yield view[start : start + PART_BYTES]


class MultipartUploader:
    """Makes multipart uploads through `store`, an obstore store that retries each request itself."""

    def __init__(self, runtime: Runtime, library: Any, store: Any, parts_at_once: int = PARTS_AT_ONCE) -> None:
        self._parts_at_once = parts_at_once
        self._runtime = runtime
        self._library = library
        self._store = store
        self._proven = False

    async def send(self, content: Sequence[memoryview]) -> str:
        """Upload the concatenated buffers and return their temporary key.

        Raises CopiesUnsafeError or obstore's errors.
        """
        if not self._proven:
            await self._prove()
        passing = self._temporary_key()
        await self.upload(passing, content)
        return passing

    async def upload(self, key: str, content: Sequence[memoryview]) -> None:
        """Upload the concatenated buffers, replacing any object under the key. Raises obstore's errors."""
        await self.upload_chunks(key, slice_into_parts(content), size_of(content))

    async def upload_chunks(self, key: str, chunks: AsyncIterator[memoryview], size_bytes: int) -> None:
        """Like `upload`, for chunks of about a part's size. It is aborted if they raise, or the caller is cancelled."""
        is_cancelled = False

        async def forward() -> AsyncIterator[memoryview]:
            async for chunk in chunks:
                if is_cancelled:
                    break
                yield chunk
            if is_cancelled:
                raise StorageError(f"the upload of {key} was cancelled")

        part_bytes = max(PART_BYTES, -(-size_bytes // PARTS_MAX))
        options = {"use_multipart": True, "chunk_size": part_bytes, "max_concurrency": self._parts_at_once}
        upload: asyncio.Future[object] = self._library.put_async(self._store, key, forward(), **options)
        upload.add_done_callback(mark_retrieved)
        try:
            await wait_shielded(upload)
        except asyncio.CancelledError:
            is_cancelled = True  # obstore aborts an upload whose source fails, but not one that is cancelled.
            with suppress(TimeoutError):
                await self._runtime.tasks.timeout(ABORT_S_MAX, wait_until_done(upload))
            raise
        finally:
            upload.cancel()
            del upload  # Its exception's traceback has this frame.

    async def forget(self, *names: str) -> None:
        """Delete temporary keys. If that fails, garbage collection removes them when they expire."""
        with suppress(self._library.exceptions.BaseError):
            await self._library.delete_async(self._store, names)

    async def _prove(self) -> None:
        """Raise CopiesUnsafeError unless the store rejects a conditional copy onto an existing key."""
        names = [self._temporary_key(), self._temporary_key()]
        for name in names:
            await self._library.put_async(self._store, name, name.encode(), use_multipart=False)
        try:
            await self._library.copy_async(self._store, *names, overwrite=False)
        except self._library.exceptions.AlreadyExistsError:
            self._proven = True
        except self._library.exceptions.BaseError as error:
            raise CopiesUnsafeError(f"the store does not support copies: {str(error).splitlines()[0]}") from None
        else:
            raise CopiesUnsafeError("the store's conditional copy overwrites existing keys")
        finally:
            await self.forget(*names)

    def _temporary_key(self) -> str:
        return paths.spill(self._runtime.clock.now_ms() + TEMPORARY_KEY_TTL_MS, self._runtime.random.token())
