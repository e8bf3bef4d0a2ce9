"""The disk reserve: space that a standalone server sets aside, so that it can still start, drop and delete when
something else has filled the disk.

The reserve is a few files in `reserve/`. Before each write to the WAL or the metadata store, one of them is deleted if
the disk is nearly full. Nothing else takes from the reserve, so that flushes and compactions cannot use it up. It is
restored once there is space again.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from elanus.base.errors import StorageError
from elanus.base.limits import KIB
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import UNKNOWN_FREE_BYTES
from elanus.base.runtime.system_files import SystemFiles

DIRECTORY: Final = "reserve"
SLICE_BYTES: Final = 256 * KIB
SLICE_COUNT: Final = 8
REFILL_FREE_BYTES_MIN: Final = 4 * SLICE_COUNT * SLICE_BYTES
REFILL_S: Final = 30.0
HEADROOM_BYTES: Final = 1024 * KIB
"""Free space that flushes, compactions and index builds leave for manifests and the WAL."""


class DiskReserve:
    """The reserve of one data directory. Any thread may call it."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._files = SystemFiles()
        self._slices = [Path(SYSTEM.native_path(directory), DIRECTORY, str(number)) for number in range(SLICE_COUNT)]
        self.held_bytes = sum(SLICE_BYTES for path in self._slices if path.exists())

    def free_space(self) -> bool:
        """Release a slice if the disk is nearly full. Return whether it is, or was recently."""
        free_bytes = self._free_bytes()
        if free_bytes < SLICE_BYTES // 2:
            for path in self._slices:
                with suppress(OSError):
                    path.unlink()
                    self.held_bytes -= SLICE_BYTES
                    break
        return free_bytes < REFILL_FREE_BYTES_MIN

    def refill(self) -> None:
        """Create the missing slices if the disk has ample space. A failure leaves the reserve smaller."""
        if self.held_bytes == SLICE_COUNT * SLICE_BYTES or self._free_bytes() < REFILL_FREE_BYTES_MIN:
            return
        with suppress(OSError):
            self._slices[0].parent.mkdir(exist_ok=True)
            for path in self._slices:
                if not path.exists():
                    path.write_bytes(os.urandom(SLICE_BYTES))  # Some file systems compress zeros away.
                    self.held_bytes += SLICE_BYTES

    def _free_bytes(self) -> int:
        """Return the free space, which is unlimited if it cannot be measured."""
        try:
            return self._files.free_bytes(self._directory)
        except FileNotFoundError, StorageError:
            return UNKNOWN_FREE_BYTES
