"""Reads the arrays of a mapped index file whose blocks are verified, and fetched, only when a read names them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Protocol, TypeAlias

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.array_types import Ints64
from elanus.index.file import Sectioned, read_array

ByteRange: TypeAlias = tuple[int, int]


class RangeVerifier(Protocol):
    """What an index needs of `objects.block_checksums.BlockVerifier`."""

    def is_verified(self, start: int, stop: int) -> bool: ...

    def verify_ranges(self, starts: Ints64, stops: Ints64) -> None: ...


class SectionReader:
    """The sections of a file from `file.write_arrays`. Without a verifier, all of it is verified."""

    def __init__(self, data: memoryview, trailer: Sectioned, verifier: RangeVerifier | None = None) -> None:
        self._data = data
        self._trailer = trailer
        self._verifier = verifier
        self._views: dict[str, npt.NDArray[Any]] = {}

    def has(self, name: str) -> bool:
        """Return whether the section exists."""
        return name in self._trailer.sections

    def view(self, name: str) -> npt.NDArray[Any]:
        """Return a section, of which the caller must verify what it reads."""
        array = self._views.get(name)
        if array is None:
            array = self._views[name] = read_array(self._data, self._trailer, name)
        return array

    def locate(self, name: str, start: int = 0, stop: int | None = None) -> ByteRange:
        """Return where `view(name)[start:stop]` lies in the file."""
        array, offset = self.view(name), self._trailer.sections[name].offset
        stride = array.strides[0]
        return offset + start * stride, offset + (len(array) if stop is None else stop) * stride

    def verify(self, ranges: Iterable[ByteRange]) -> None:
        """Verify these bytes. Raises CorruptedError, or a cache miss that names all of them that are absent."""
        verifier = self._verifier
        if verifier is None:
            return
        if pending := [
            (start, stop) for start, stop in ranges if start < stop and not verifier.is_verified(start, stop)
        ]:
            verifier.verify_ranges(*np.array(pending, np.int64).T)

    def read(self, name: str) -> npt.NDArray[Any]:
        """Verify and return a whole section."""
        self.verify([self.locate(name)])
        return self.view(name)

    def read_strings(self, name: str) -> pa.Array:
        """Verify and view the strings in the sections NAME_offsets and NAME_bytes."""
        names = f"{name}_offsets", f"{name}_bytes"
        self.verify(map(self.locate, names))
        offsets, text = map(self.view, names)
        return pa.LargeStringArray.from_buffers(len(offsets) - 1, pa.py_buffer(offsets), pa.py_buffer(text))
