"""Frames the bytes of a plug-in's index with the trailer of `file`, so that the plug-in sees only its own format.

A plug-in may also write the trailer itself, with `file.write_arrays`. Such a file is stored and loaded as it is.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from elanus.index.contract import FileIndexType, ResolvedIndex
from elanus.index.file import MAGIC, Trailer, read_trailer, write_parts
from elanus.index.plugin_adapter import own_array
from elanus.model.types import Metric

PAYLOAD_BYTES: Final = "elanus.payload_bytes"
"""The trailer parameter that holds the length of the plug-in's bytes, with which the file starts."""


class FramedIndexType:
    """A plug-in's index type whose `build` returns a complete file. All else is the plug-in's own."""

    def __init__(self, plugin: FileIndexType) -> None:
        self._plugin = plugin

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plugin, name)

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """Build the index, from a plug-in that returns one buffer or several."""
        output: Any = self._plugin.build(resolved, own_array(vectors), threads)
        if isinstance(output, bytes | bytearray | memoryview | np.ndarray):
            output = [output]
        views = [memoryview(buffer) for buffer in output]
        parts = [_flat_bytes(view) for view in views if view.nbytes]
        tail = b"".join(part[-len(MAGIC) :] for part in parts[-len(MAGIC) :])
        if tail.endswith(MAGIC):
            return parts
        dimension = vectors.shape[1] if isinstance(vectors, np.ndarray) else 0
        metric, size = resolved.metric or Metric.COSINE, sum(map(len, parts))
        return write_parts(parts, Trailer(resolved.index_type, metric, len(vectors), dimension, {PAYLOAD_BYTES: size}))


def _flat_bytes(view: memoryview) -> memoryview:
    return view.cast("B") if view.c_contiguous else memoryview(view.tobytes())


def strip_frame(data: memoryview) -> memoryview:
    """Return the bytes that the index type's `build` returned. Raises CorruptedError if `data` is no index file."""
    size = read_trailer(data).params.get(PAYLOAD_BYTES)
    return data if size is None else data[: int(size)]
