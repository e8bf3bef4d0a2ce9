"""The interfaces of index types and built indexes, and their value types.

Throughout this package, vectors are C-contiguous float32 (n, dim), queries float32 (q, dim), scores float32 (q, k) and
rows int64 (q, k). `columns.binary`, `columns.sparse` and `columns.vector_arrays` describe the other vector layouts. A
row is a vector's offset in its array. Results with fewer than k rows are padded with row -1 and the worst possible
score.

Scores follow Milvus: L2 is the squared distance and smaller is better; for IP and COSINE larger is better. Rows with
equal scores are in ascending order.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple, Protocol, runtime_checkable

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.cache_miss import FileBlocks
from elanus.base.errors import InvariantError
from elanus.base.runtime.interfaces import ReadFile
from elanus.index.gpu.job import Linker
from elanus.index.parameters import Parameter, Setting
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

type Floats = npt.NDArray[np.float32]
type Rows = npt.NDArray[np.int64]
type Bools = npt.NDArray[np.bool_]
type Bytes = npt.NDArray[np.uint8]
type SearchParams = Mapping[str, object]
"""Search parameters as returned by `registry.validate_search`."""


class BestRows(NamedTuple):
    """The best rows of each query, best first."""

    scores: Floats
    rows: Rows

    @property
    def is_full(self) -> bool:
        """Whether every query has k rows, without padding."""
        if len(self.rows) == 1:
            return self.rows.item(-1) >= 0
        return bool(self.rows[:, -1].min(initial=0) >= 0)


class RowMask:
    """An immutable set of the rows that a search may return: `count` rows out of `row_count`.

    A mask is made from a bool array (`keep`) or from a list of rows (`rows`), and derives the other form on first use.
    Scans of a selective mask read only the list, so they cost nothing for the rows that fail. `nbytes` is the size of
    the forms that exist.
    """

    nbytes = 0

    def __init__(self, keep: Bools, count: int) -> None:
        self.keep = keep
        self.count = count
        self.row_count = len(keep)
        self.nbytes = keep.nbytes

    @classmethod
    def of(cls, keep: Bools) -> RowMask:
        """Create a mask from a bool array, counting its True entries."""
        return cls(keep, int(np.count_nonzero(keep)))

    @classmethod
    def of_rows(cls, rows: Rows, row_count: int) -> RowMask:
        """Create a mask from distinct, ascending rows below `row_count`."""
        if len(rows) and (rows[0] < 0 or rows[-1] >= row_count):
            raise InvariantError("a mask's rows are out of range")
        mask = cls.__new__(cls)
        mask.rows = np.ascontiguousarray(rows, np.int64)
        mask.count = len(rows)
        mask.row_count = row_count
        mask.nbytes = mask.rows.nbytes
        return mask

    @property
    def is_dense(self) -> bool:
        """Whether the mask already exists as the bool array `keep`, so that reading `keep` computes nothing."""
        return "keep" in vars(self)

    def contains(self, rows: Rows) -> Bools:
        """Return whether each of `rows` (any shape) is in the mask. The padding row -1 gives an arbitrary value."""
        if self.is_dense:
            return self.keep[rows]
        if not self.count:
            return np.zeros(rows.shape, np.bool_)
        return np.asarray(self.rows.take(np.searchsorted(self.rows, rows), mode="clip") == rows)

    def intersect(self, keep: Bools) -> RowMask:
        """Return a new mask of the rows that are in this mask and are also True in the bool array `keep`.

        A mask that is stored as a list of rows is not converted to bools for this.
        """
        if self.is_dense:
            return RowMask.of(self.keep & keep)
        return RowMask.of_rows(self.rows[keep[self.rows]], self.row_count)

    @cached_property
    def keep(self) -> Bools:
        """The mask as bool (row_count,)."""
        keep = np.zeros(self.row_count, np.bool_)
        keep[self.rows] = True
        self.nbytes += keep.nbytes
        return keep

    @cached_property
    def bits(self) -> Bytes:
        """The mask as a bitmap, least significant bit first: uint8 (ceil(n / 8),)."""
        bits = np.packbits(self.keep, bitorder="little")
        self.nbytes += bits.nbytes
        return bits

    @cached_property
    def rows(self) -> Rows:
        """The selected rows in ascending order."""
        rows = self.keep.nonzero()[0]
        self.nbytes += rows.nbytes
        return rows


class Effort(msgspec.Struct, frozen=True):
    """A calibration point: the search parameter that an index needs to find the `rank` nearest rows.

    `value` is the `ef` or `nprobe`. `candidates` is the number of rows that a quantized index must return for
    rescoring, or 0 if the index's scores are exact.
    """

    rank: int
    value: int
    candidates: int = 0


class BaseIndex(NamedTuple):
    """The index of an old segment, which the index build for the segment that replaces it may use as a starting point.

    `data` is the old index file, with its checksums verified. `vectors` (n, dim) are the old segment's vectors, in
    their stored type. Only the vectors in `non_null` (None: all) were indexed.
    """

    data: memoryview
    vectors: np.ndarray
    non_null: Bools | None = None


class ResolvedIndex(msgspec.Struct, frozen=True):
    """The concrete index for a definition, with AUTOINDEX resolved and defaults filled in.

    `needs_file` is False if nothing is built, as for FLAT, which scans the vector column.
    """

    index_type: str
    metric: Metric | None
    params: dict[str, Setting]
    needs_file: bool
    similar_efforts: tuple[Effort, ...] = ()
    """The recall calibration of another segment of about the same size, which a build may reuse to save time."""
    has_column: bool = False
    """Whether searches can read the float32 vectors from the segment's data, so that the index file may omit them."""
    base: BaseIndex | None = None
    """An older index that the build may start from, if its type declares `starts_from_base`.

    The older index may hold rows that have been erased since.
    """
    walk_effort: float = 1.0
    ef_factor: int = 1
    """For the fields of these names in a graph's `Trailer`."""
    linker: Linker | None = None
    """The device on which an HNSW build links SQ8 codes. It reuses no links, so `base` must then be None."""
    may_copy_vectors: bool = True
    """If not, the build of a graph that cannot be linked on SQ8 codes raises `VectorCopyNeededError`."""


class VectorIndex(Protocol):
    """A built, memory-mapped index. It is immutable and safe for concurrent searches."""

    @property
    def index_type(self) -> str:
        """The concrete type's name."""
        ...

    @property
    def metric(self) -> Metric:
        """The metric that the index was built for."""
        ...

    @property
    def row_count(self) -> int:
        """The number of indexed rows, numbered from 0."""
        ...

    @property
    def dimension(self) -> int:
        """The vector dimension."""
        ...

    @property
    def size_bytes(self) -> int:
        """The size of the index file in bytes."""
        ...

    @property
    def scores_exactly(self) -> bool:
        """Whether scores are computed from the raw vectors.

        A quantized index returns False, and its callers rescore the rows it finds from the raw vectors.
        """
        ...

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Return the approximate top k rows within `mask`.

        The index may miss some, and may return fewer than k even if more exist.
        """
        ...

    def candidates(self, k: int, params: SearchParams) -> int:
        """Return how many candidates to fetch for a top-k search; the result is the best k after exact rescoring.

        An index whose scores are exact returns k.
        """
        ...

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        """Adapt the `params` of a top-k search so that it finds the `rank` nearest rows instead.

        A search that filters its hits afterwards needs this, since it must fetch more than k rows. The new parameters
        must reach the recall `calibrate.RECALL`, or the recall that `params` give for the top k if that is higher.

        Pass the result to `candidates` to learn how many rows to fetch. If that count exceeds the row count, the index
        cannot find the `rank` nearest rows.
        """
        ...

    def cost_us(self, k: int, params: SearchParams) -> float:
        """Estimate the microseconds of one top-k query on one core, excluding rescoring."""
        ...


class IndexType(Protocol):
    """A stateless index type. A new type needs a class that implements this protocol, and an entry in `registry`."""

    @property
    def name(self) -> str:
        """The `index_type` that users write."""
        ...

    @property
    def data_types(self) -> frozenset[DataType]:
        """The field types on which the index can be defined."""
        ...

    @property
    def metrics(self) -> frozenset[Metric]:
        """The metrics for which the index can be built; empty for scalar indexes."""
        ...

    @property
    def build_parameters(self) -> tuple[Parameter, ...]:
        """The parameters that an index definition accepts."""
        ...

    @property
    def search_parameters(self) -> tuple[Parameter, ...]:
        """The parameters that a search accepts."""
        ...

    @property
    def supports_mmap(self) -> bool:
        """Whether `mmap.enabled` may be true."""
        ...

    @property
    def file_version(self) -> int:
        """The file format version, starting at 1.

        It increases with every change that makes older files unreadable; those files are rebuilt.
        """
        ...

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Raise `IndexParameterError` when an index with these parameters cannot be defined on the field."""
        ...

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Return the index to build for this definition, with defaults filled in. `params` are already validated."""
        ...

    def check_search(self, params: SearchParams, k: int) -> None:
        """Raise `SearchParameterError` if the parameters, each within its range, cannot be used with this k."""
        ...


class FileIndexType(IndexType, Protocol):
    """An index type that is stored in its own file."""

    @property
    def answers_alone(self) -> bool:
        """Whether searches read only the index, so that the vector column need not be in memory."""
        ...

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """Build the index on `threads` cores and return its file as consecutive buffers.

        `vectors` is float32 (n, dim) for dense types, uint8 (n, dim / 8) for binary types, and an Arrow large_binary
        array for sparse types. For a field of vector arrays, it holds the vectors of all rows. A plug-in may return
        bytes in any format, and may return a single buffer. Elanus appends its own metadata (the trailer) to the file,
        and later passes only the plug-in's bytes to `load`.
        """
        ...

    def resident_bytes(self, file_bytes: int, params: Mapping[str, str]) -> int:
        """Estimate the bytes of memory that an index uses in searches, from its file size and build parameters."""
        ...

    def load(self, data: memoryview) -> VectorIndex:
        """Open an index file without copying it. `data` must not change, and the index holds a reference to it."""
        ...


@runtime_checkable
class DiskIndexType(FileIndexType, Protocol):
    """An index type that reads most of its file from disk during searches."""

    def load_with(self, data: memoryview, file: ReadFile, in_memory: bool) -> VectorIndex:
        """Open an index that reads most of its data from `file` during searches. `data` is a mapping of the same file.

        With `in_memory`, the parts that are not read on demand are copied to the heap.
        """
        ...


@runtime_checkable
class BlockIndexType(Protocol):
    """An index type whose searches read only parts of its file. Its large files are stored with block checksums."""

    def open_blocks(self, data: memoryview, blocks: FileBlocks) -> Any:
        """Open an index from a mapped file of which only the trailer is known to be present and verified.

        Before this call or the index reads any other range of `data`, it must pass the range to `blocks.verify`, and
        let any error propagate. After a cache miss, the caller fetches the missing blocks and repeats the call.
        """
        ...


@runtime_checkable
class ColdForm(Protocol):
    """A graph index whose file may not yet be fully fetched and checksummed.

    Until the whole file is verified, searches scan the quantized vectors that it contains instead of using the graph.
    """

    @property
    def graph(self) -> VectorIndex | None:
        """The graph index, or None until the whole file is verified. The first use opens the graph."""
        ...

    def detach_codes(self) -> Any:
        """Return a copy of the index's quantized vectors that stays usable after the index file is closed.

        An interim index keeps the copy. Raises CacheMissError if that part of the file has not been fetched yet.
        """
        ...


class ExactIndex:
    """Base class of indexes whose `search` returns the true top k, with exact scores, under any mask.

    If the parameters have a `radius`, `search` itself drops the rows outside the range. Fewer than k hits mean that no
    other row qualifies.
    """

    scores_exactly = True

    def candidates(self, k: int, params: SearchParams) -> int:
        return k

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        return params

    def queries_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float:
        """Estimate the microseconds on one core to search the rows in `mask` (None: all) for all `queries`."""
        raise NotImplementedError
