"""Keeps the chunks of text files in a temporary file, so that an import parses them only once.

The file is mapped, so a later reading costs only the columns that it uses, and memory does not follow the rows.
"""

from __future__ import annotations

import mmap
import pickle
import tempfile
import weakref
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import IO, Final

from elanus.exchange.readers.table_chunks import TableChunk

_ALIGNMENT_BYTES: Final = 64
"""That of Arrow's buffers."""


class ChunkSpool:
    """One file for all sources of a table, which may be more than a process can keep open."""

    def __init__(self) -> None:
        self._mapped = memoryview(b"")
        self._size_bytes = 0

    @cached_property
    def _file(self) -> IO[bytes]:
        file = tempfile.TemporaryFile()  # noqa: SIM115 - it lives as long as the sources
        weakref.finalize(self, file.close)
        return file

    def cache(self, read: Callable[[], Iterator[TableChunk]]) -> Callable[[], Iterator[TableChunk]]:
        """Return a function that yields the same chunks, and calls `read` only until one reading has been whole."""
        whole: list[list[slice]] | None = None

        def read_cached() -> Iterator[TableChunk]:
            nonlocal whole
            if whole is not None:
                yield from map(self._load, whole)
                return
            stored = []
            for chunk in read():
                stored.append(self._store(chunk))
                yield chunk
            whole = stored

        return read_cached

    def _store(self, chunk: TableChunk) -> list[slice]:
        """Append a chunk, and return where its pickle and each of its buffers are."""
        buffers: list[pickle.PickleBuffer] = []
        pickled = pickle.dumps(chunk, protocol=5, buffer_callback=buffers.append)
        spans = []
        for part in (memoryview(pickled), *(buffer.raw() for buffer in buffers)):
            self._size_bytes += self._file.write(bytes(-self._size_bytes % _ALIGNMENT_BYTES))
            spans.append(slice(self._size_bytes, self._size_bytes + len(part)))
            self._size_bytes += self._file.write(part)
        return spans

    def _load(self, spans: list[slice]) -> TableChunk:
        if len(self._mapped) < spans[-1].stop:
            self._file.flush()
            self._mapped = memoryview(mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ))
        pickled, *buffers = (self._mapped[span] for span in spans)
        chunk: TableChunk = pickle.loads(pickled, buffers=buffers)
        return chunk
