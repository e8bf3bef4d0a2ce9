"""The interface for pinning files in a size-limited disk cache.

A mapped file can be unlinked, but its disk space is not freed. So a user that maps a file for longer than one call pins
it first and unpins it after dropping every mapping. A pinned file is not evicted and counts towards the limit.
"""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from elanus.model.segment import FileRef


@runtime_checkable
class Lender(Protocol):
    """An `ObjectStore` with a size-limited cache whose files can be pinned."""

    @property
    def lent_bytes_max(self) -> int:
        """Limit on the total size of pinned files. Callers must enforce it."""
        ...

    async def lend(self, file: FileRef) -> memoryview:
        """Verify and map the object, and pin its copy until a matching `give_back`.

        Raises CorruptedError if it is damaged and ObjectNotFoundError if it is missing.
        """
        ...

    def give_back(self, file: FileRef) -> None:
        """Release one pin, after dropping its mapping. The copy can be evicted once no pin remains."""
        ...
