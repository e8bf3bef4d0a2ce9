"""Large objects over links that are cut: sent to S3 in parts, and named when they are whole.

Theory. A request that is cut begins again, so over a link that is often cut a large one never ends. In parts, each a
request of its own, only the part begins again. But an upload in parts takes its name whether that is free or not: S3
could be asked not to, obstore does not ask. So it goes under a passing name, and is then copied, within the store, to
its own: a copy that S3 makes whole or not at all, and only if the name is free.

That a store does refuse to copy to a taken name is tried before it is relied on: some that speak like S3 cannot copy
so. Azure shows readers an empty object while it copies, so this is not for Azure.

What a crash leaves under a passing name is collected as spilled results are. Parts of an upload that never ended are
hidden, and go by a rule of the bucket.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from elanus.base.errors import StorageError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.objects import paths

PART_BYTES: Final = 8 * MIB
PARTS_AT_ONCE: Final = 4
PART_RETRIES_MAX: Final = 10
PASSING_MS: Final = 24 * 3600 * 1000
"""So long a passing name is kept for an upload that may still be under way."""


class CopiesUnsafeError(StorageError):
    """The store copies to names that are taken, or not at all. Nothing was stored under the object's name."""


class PartsSender:
    """Sends objects in parts through `store`, a store of obstore's that repeats each request by itself."""

    def __init__(self, runtime: Runtime, library: Any, store: Any) -> None:
        self._runtime = runtime
        self._library = library
        self._store = store
        self._proven = False

    async def send(self, content: Sequence[memoryview]) -> str:
        """The passing name under which the buffers are stored, one after another. CopiesUnsafeError; errors of
        obstore."""
        if not self._proven:
            await self._prove()
        passing = self._passing_name()
        how = {"use_multipart": True, "chunk_size": PART_BYTES, "max_concurrency": PARTS_AT_ONCE}
        await self._library.put_async(self._store, passing, content, **how)
        return passing

    async def forget(self, *names: str) -> None:
        """Delete what stands under passing names. Where that fails it is collected in its time."""
        with suppress(self._library.exceptions.BaseError):
            await self._library.delete_async(self._store, names)

    async def _prove(self) -> None:
        """Try to copy one small object over another."""
        names = [self._passing_name(), self._passing_name()]
        for name in names:
            await self._library.put_async(self._store, name, name.encode(), use_multipart=False)
        try:
            await self._library.copy_async(self._store, *names, overwrite=False)
        except self._library.exceptions.AlreadyExistsError:
            self._proven = True
        except self._library.exceptions.BaseError as error:
            raise CopiesUnsafeError(f"the store does not copy: {str(error).splitlines()[0]}") from None
        else:
            raise CopiesUnsafeError("the store copies to names that are taken")
        finally:
            await self.forget(*names)

    def _passing_name(self) -> str:
        return paths.spill(self._runtime.clock.now_ms() + PASSING_MS, self._runtime.random.token())
