"""Copies of objects on a disk of limited size, lent to those who map them for long.

A file's name can go while it is mapped, its room on the disk cannot. So who maps a copy for longer than a call says
when it begins and when it has let go of every mapping, and in between the copy is neither removed nor forgotten.
"""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from elanus.model.segment import FileRef


@runtime_checkable
class Lender(Protocol):
    """An `ObjectStore` whose copies have a limit."""

    @property
    def lent_bytes_max(self) -> int:
        """How much may be lent at a time. Whoever borrows keeps to it."""
        ...

    async def lend(self, file: FileRef) -> memoryview:
        """The object, verified, as `ObjectStore.map` gives it; its copy stays until every borrower has called
        `give_back`. CorruptedError; ObjectNotFoundError."""
        ...

    def give_back(self, file: FileRef) -> None:
        """One borrower views the copy no longer; after the last one it may make room for others."""
        ...
