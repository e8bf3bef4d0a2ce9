"""The cold form of HNSW: two-bit codes in the graph's file, which searches scan until the whole file is verified.

Walking the graph at once would need a round trip to the object store for each hop, since a walk may read any part of
the graph. The codes arrive in one request, and take a sixteenth of the bytes of float32 vectors. They are extra
sections at the end of the file, which a reader of the graph ignores.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from typing import Any, Final

import numpy as np

from elanus.base.cache_miss import FileBlocks
from elanus.base.limits import MIB
from elanus.index.build_column import BuildColumn
from elanus.index.contract import Bytes, Floats, ResolvedIndex, VectorIndex
from elanus.index.file import ALIGNMENT, append_array, read_array, read_trailer
from elanus.index.graphs.hnsw import HnswIndex
from elanus.index.graphs.walk_codes import COLD_CODES, WALK_CODES, find_walked_ranges
from elanus.index.profiling import UNVERIFIED_INDEX
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.interim import InterimIndex, build_codes
from elanus.index.scan.two_bit import RANGES, PassedCodes, StoredCodes, TwoBitCodes, can_be_coarse
from elanus.index.vectors import Vectors

VECTOR_BYTES_MIN: Final = 8 * MIB
"""The fewest bytes of vectors for which an HNSW file gets two-bit codes, which serve searches while it loads.

A smaller graph arrives from the object store in one request anyway.
"""
_INDEX_TYPE: Final = "HNSW"
_CALIBRATION: Final = "two_bit_calibration"


def build_cold_codes(resolved: ResolvedIndex, vectors: Any) -> TwoBitCodes | None:
    """Return the two-bit codes to store in an HNSW index's file, or None if the index gets none.

    Call this function before building the index, since the build may overwrite the vectors.
    """
    if resolved.index_type != _INDEX_TYPE or resolved.metric is None or not isinstance(vectors, np.ndarray):
        return None
    if vectors.dtype != np.float32 or vectors.nbytes < VECTOR_BYTES_MIN:
        return None
    return build_codes(Vectors(np.asarray(vectors)), resolved.metric)


def start_cold_codes(column: BuildColumn) -> PassedCodes | None:
    """Like `build_cold_codes`, for a column graph, whose second pass fills the codes."""
    if column.float_bytes < VECTOR_BYTES_MIN or not can_be_coarse(column.stored, column.metric):
        return None
    return PassedCodes(column.stored, column.metric)


def append_codes(file: Sequence[memoryview], codes: TwoBitCodes) -> Sequence[memoryview]:
    """Return the index `file` with two-bit quantized vectors, `codes`, appended as new sections.

    Their quantizer and error margin come last, so that they are fetched together with the metadata at the file's end.
    """
    return append_serialized_codes(file, *codes.serialize())


def append_serialized_codes(file: Sequence[memoryview], packed: Bytes, calibration: Floats) -> Sequence[memoryview]:
    """Like `append_codes`, for the result of `TwoBitCodes.serialize`."""
    file = append_array(file, COLD_CODES, packed, read_trailer(file[-1]))
    return append_array(file, _CALIBRATION, calibration, read_trailer(file[-1]))


def stored_code_bytes(index_type: str, file: Sequence[memoryview]) -> int:
    """Return the size of the two-bit codes that serve searches while an index file loads, in bytes (0: it has none)."""
    section = read_trailer(file[-1]).sections.get(COLD_CODES) if index_type == _INDEX_TYPE else None
    return 0 if section is None else section.shape[0]


def estimate_cold_bytes(code_bytes: int, dimension: int) -> int:
    """Return the size of the last sections of a graph's file, rounded up: the two-bit codes and their calibration."""
    calibration_bytes = 4 * 2 * RANGES * dimension
    return code_bytes + calibration_bytes + 2 * ALIGNMENT


def name_as_unverified(interim: VectorIndex | None) -> VectorIndex | None:
    """Return a copy of the temporary index `interim` whose type name is `UNVERIFIED_INDEX`.

    In search profiles, that name shows that the real index was not used because its file is not verified yet. Anything
    other than an `InterimIndex` is returned unchanged.
    """
    if not isinstance(interim, InterimIndex):
        return interim
    renamed = copy(interim)
    renamed.index_type = UNVERIFIED_INDEX
    return renamed


class ColdGraph:
    """An HNSW index file that can answer searches while it is still being fetched and its checksums verified.

    Until then, searches scan the two-bit quantized vectors in the file. `load` opens the graph from the file's `data`,
    and is called only after verification. Implements `contract.ColdForm`.
    """

    def __init__(self, data: memoryview, blocks: FileBlocks, load: Callable[[memoryview], VectorIndex]) -> None:
        library()  # The caller is on a thread, whereas `graph` may be used on the event loop.
        trailer = read_trailer(data)
        blocks.verify(trailer.sections[_CALIBRATION].offset, len(data))
        codes = read_array(data, trailer, COLD_CODES)
        calibration = read_array(data, trailer, _CALIBRATION)
        self.codes = StoredCodes(trailer.metric, trailer.row_count, codes, calibration, blocks)
        self._data = data
        self._blocks = blocks
        self._load = load
        self._graph: VectorIndex | None = None

    @property
    def graph(self) -> VectorIndex | None:
        """The HNSW index, or None if it cannot be used yet.

        It becomes usable once the whole file's checksums are verified, or once `open_for_walks` has been called.
        """
        if self._graph is None and self._blocks.is_verified(0, len(self._data)):
            self._graph = self._load(self._data)
            self.codes.forget_decoded()
        return self._graph

    def open_for_walks(self) -> None:
        """Verify only the parts of the file that a search from disk reads, and open the graph.

        Raises CorruptedError if one of the parts is damaged.
        """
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
        """Return an index that scans the two-bit codes, for use until the graph is open."""
        index = InterimIndex(self.codes, vectors)
        index.index_type = UNVERIFIED_INDEX
        return index
