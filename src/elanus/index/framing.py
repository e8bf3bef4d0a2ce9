"""Appends Elanus's trailer (see `file`) to a plug-in's index bytes, and strips it again on loading.

The plug-in thus sees only its own format. A plug-in may also write the trailer itself, with `file.write_arrays`. Such a
file is stored and loaded as it is.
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
"""The trailer parameter that says how many bytes at the start of an index file are the plug-in's."""


class FramedIndexType:
    """Wraps a plug-in's index type so that `build` returns a file with a trailer.

    Other attributes are passed through.
    """

    def __init__(self, plugin: FileIndexType) -> None:
        self._plugin = plugin

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plugin, name)

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """Run the plug-in's build, which may return one buffer or several, and append a trailer unless it wrote one."""
        output: Any = self._plugin.build(resolved, own_array(vectors), threads)
        if isinstance(output, bytes | bytearray | memoryview | np.ndarray):
            output = [output]
        views = [memoryview(buffer) for buffer in output]
        parts = [_flat_bytes(view) for view in views if view.nbytes]
        last_bytes = b"".join(part[-len(MAGIC) :] for part in parts[-len(MAGIC) :])
        if last_bytes.endswith(MAGIC):
            return parts
        dimension = vectors.shape[1] if isinstance(vectors, np.ndarray) else 0
        metric = resolved.metric or Metric.COSINE
        size = sum(map(len, parts))
        return write_parts(parts, Trailer(resolved.index_type, metric, len(vectors), dimension, {PAYLOAD_BYTES: size}))


def _flat_bytes(view: memoryview) -> memoryview:
    return view.cast("B") if view.c_contiguous else memoryview(view.tobytes())


def strip_frame(data: memoryview) -> memoryview:
    """Return the index file `data` without the trailer that Elanus appended to a plug-in's bytes, if it has one.

    Raises CorruptedError if `data` is not an index file.
    """
    size = read_trailer(data).params.get(PAYLOAD_BYTES)
    return data if size is None else data[: int(size)]
