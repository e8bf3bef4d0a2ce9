"""The cold form of HNSW: two-bit codes in the graph's file, which are scanned until the rest is verified.

A walk may read any part of the graph, and would need a round trip to the object store for each hop. The codes come in
one, and take a sixteenth of the bytes of float32 vectors. They are further sections of the file, which a reader of the
graph ignores.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from typing import Any, Final

import numpy as np

from elanus.base.cache_miss import FileBlocks
from elanus.base.limits import MIB
from elanus.index.contract import ResolvedIndex, VectorIndex
from elanus.index.file import append_array, read_array, read_trailer
from elanus.index.graphs.hnsw import HnswIndex
from elanus.index.graphs.walk_codes import COLD_CODES, WALK_CODES, find_walked_ranges
from elanus.index.profiling import UNVERIFIED_INDEX
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.interim import InterimIndex, build_codes
from elanus.index.scan.two_bit import StoredCodes, TwoBitCodes
from elanus.index.vectors import Vectors

VECTOR_BYTES_MIN: Final = 8 * MIB
"""The graph of fewer vectors arrives in one request, like its codes."""
_INDEX_TYPE: Final = "HNSW"
_CALIBRATION: Final = "two_bit_calibration"


def build_cold_codes(resolved: ResolvedIndex, vectors: Any) -> TwoBitCodes | None:
    """Return the codes to store with this index, if any. Call it first, since a build may overwrite the vectors."""
    if resolved.index_type != _INDEX_TYPE or resolved.metric is None or not isinstance(vectors, np.ndarray):
        return None
    if vectors.dtype != np.float32 or vectors.nbytes < VECTOR_BYTES_MIN:
        return None
    return build_codes(Vectors(np.asarray(vectors)), resolved.metric)


def append_codes(file: Sequence[memoryview], codes: TwoBitCodes) -> Sequence[memoryview]:
    """Add the codes to an index file. Their calibration comes last, so that it is fetched with the trailer."""
    packed, calibration = codes.serialize()
    file = append_array(file, COLD_CODES, packed, read_trailer(file[-1]))
    return append_array(file, _CALIBRATION, calibration, read_trailer(file[-1]))


def stored_code_bytes(index_type: str, file: Sequence[memoryview]) -> int:
    """Return the size of the codes that `append_codes` has added to an index file of any type, or 0."""
    section = read_trailer(file[-1]).sections.get(COLD_CODES) if index_type == _INDEX_TYPE else None
    return 0 if section is None else section.shape[0]


def name_as_unverified(interim: VectorIndex | None) -> VectorIndex | None:
    """Return the index under the name by which a profile shows that it stands in for a graph that is built."""
    if not isinstance(interim, InterimIndex):
        return interim
    renamed = copy(interim)
    renamed.index_type = UNVERIFIED_INDEX
    return renamed


class ColdGraph:
    """Implements `contract.ColdForm` for a file from `append_codes`. `load` opens it once it is verified."""

    def __init__(self, data: memoryview, blocks: FileBlocks, load: Callable[[memoryview], VectorIndex]) -> None:
        library()  # The caller is on a thread, whereas `graph` may be used on the event loop.
        trailer = read_trailer(data)
        blocks.verify(trailer.sections[_CALIBRATION].offset, len(data))
        codes, calibration = read_array(data, trailer, COLD_CODES), read_array(data, trailer, _CALIBRATION)
        self.codes = StoredCodes(trailer.metric, trailer.row_count, codes, calibration, blocks)
        self._data = data
        self._blocks = blocks
        self._load = load
        self._graph: VectorIndex | None = None

    @property
    def graph(self) -> VectorIndex | None:
        """The graph, once all of it is verified, or after `open_for_walks`."""
        if self._graph is None and self._blocks.is_verified(0, len(self._data)):
            self._graph = self._load(self._data)
            self.codes.forget_decoded()
        return self._graph

    def open_for_walks(self) -> None:
        """Verify only what searches beyond memory read, and open the graph. Raises CorruptedError."""
        trailer = read_trailer(self._data)
        if WALK_CODES not in trailer.sections:
            self._blocks.verify(0, len(self._data))
        if self.graph is None:
            for start, stop in find_walked_ranges(trailer, len(self._data)):
                self._blocks.verify(start, stop)
            graph = self._load(self._data)
            assert isinstance(graph, HnswIndex)
            graph.blocks = self._blocks
            self._graph = graph
            self.codes.forget_decoded()

    def detach_codes(self) -> TwoBitCodes:
        return self.codes.detach()

    def index_of_codes(self, vectors: Vectors) -> VectorIndex:
        """Return the index that serves until then."""
        index = InterimIndex(self.codes, vectors)
        index.index_type = UNVERIFIED_INDEX
        return index
