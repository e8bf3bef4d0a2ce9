"""The on-disk layout of DISKANN nodes, the readers for it, and the search loop.

A group is the smallest number of `SECTOR_BYTES` sectors that holds one record, filled with as many records as fit.
`compiled.beam` defines the record format. Memory holds the PQ codes of all nodes and the groups near the entry point,
which every search visits; both have a fixed size. If all groups are mapped, a search runs to completion without pausing
for reads.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Final, NamedTuple, Protocol

import msgspec
import numpy as np

from elanus.base.array_types import Ints32
from elanus.base.runtime.interfaces import ReadFile
from elanus.index.compiled.beam import BeamQueries, BeamState, NodeLayout, Records, start_beam_search
from elanus.index.contract import Floats
from elanus.index.file import ALIGNMENT

SECTOR_BYTES: Final = ALIGNMENT
WORD_BYTES: Final = 4
MEASURED_NODES_MIN: Final = 64
"""The fewest nodes whose norms are compared to decide whether all rows have the same norm."""
MEASURED_NODES_MAX: Final = 2048
"""The most nodes whose norms are compared to decide whether all rows have the same norm.

The file's first nodes are used, since rows with a smaller norm lie near the entry point.
"""
EQUAL_SQUARE_RATIO: Final = 1.02
"""The largest ratio of squared norms at which rows count as having the same norm. It covers bfloat16's rounding."""
SHORT_QUERY_SHARE: Final = 0.95
"""The threshold below which an L2 query counts as short, as a share of the norm that all rows have.

A short query is scaled up to that norm, which makes its PQ distances more accurate.
"""
OFFSET_SHARE_MAX: Final = 0.95
"""The limit on |mean vector| / |row| up to which rows of equal norm count as normalized.

Above it, the rows have similar norms only because they all lie far from the origin, as coordinates may. The distinction
matters because short L2 queries are scaled up to the norm of normalized rows, for more accurate PQ distances.
"""

type Advance = Callable[[np.ndarray, BeamQueries, Records, BeamState], int]


class NodeGroups(Protocol):
    """A source of node groups, which are runs of disk sectors that hold whole DISKANN node records."""

    def first(self, count: int) -> np.ndarray:
        """Return the first `count` or more disk blocks of node records, for caching in memory.

        The result has one row of 4-byte words per block.
        """
        ...

    def read(self, groups: Sequence[int], into: Sequence[memoryview]) -> None:
        """Read the node groups with the numbers `groups` into the corresponding buffers of `into`."""
        ...


class MappedGroups:
    """Groups of node records that are all in memory, used during a build and when there is no local file."""

    def __init__(self, nodes: np.ndarray) -> None:
        self._nodes = nodes

    def first(self, count: int) -> np.ndarray:
        return self._nodes

    def read(self, groups: Sequence[int], into: Sequence[memoryview]) -> None:
        raise AssertionError("all groups are in memory")


class FileGroups:
    """A reader of DISKANN node records from a file, in blocks of `group_bytes`. The first block is at `offset`."""

    def __init__(self, file: ReadFile, offset: int, group_bytes: int) -> None:
        self._file = file
        self._offset = offset
        self._group_bytes = group_bytes

    def first(self, count: int) -> np.ndarray:
        groups = np.empty((count, self._group_bytes // WORD_BYTES), np.uint32)
        if count:
            self.read(range(count), [memoryview(group.view(np.uint8).data) for group in groups])
        return groups

    def read(self, groups: Sequence[int], into: Sequence[memoryview]) -> None:
        self._file.read_chunks([self._offset + group * self._group_bytes for group in groups], into)


class Layout(msgspec.Struct, frozen=True):
    """The sizes of a DISKANN file's node records, and of the groups of sectors that hold them. A word is 4 bytes."""

    dimension: int
    degree: int

    @property
    def record_words(self) -> int:
        """The 4-byte words in one node's record: its vector, its neighbour count and its neighbours."""
        return self.dimension + 1 + self.degree

    @property
    def group_words(self) -> int:
        """The 4-byte words in one group: the fewest whole disk sectors that hold a node record."""
        return -(-self.record_words * WORD_BYTES // SECTOR_BYTES) * SECTOR_BYTES // WORD_BYTES

    @property
    def group_nodes(self) -> int:
        """The number of node records in one group of disk sectors."""
        return self.group_words // self.record_words

    @property
    def placing(self) -> NodeLayout:
        """The record and group sizes as a `NodeLayout`, which the search kernel takes."""
        return NodeLayout(self.group_nodes, self.group_words, self.record_words, self.degree)


class Adjacency(NamedTuple):
    """A graph as adjacency lists: node i has the first `degrees[i]` entries of its row in `neighbours` (n, width)."""

    neighbours: Ints32
    degrees: Ints32


def pack(layout: Layout, vectors: Floats, graph: Adjacency) -> np.ndarray:
    """Pack vectors and links into node records, and return the file's `nodes` section, uint32 (groups, words)."""
    count = len(vectors)
    groups = -(-count // layout.group_nodes)
    words = np.zeros((groups, layout.group_words), np.uint32)
    used = words[:, : layout.group_nodes * layout.record_words].reshape(groups, layout.group_nodes, -1)
    positions = np.divmod(np.arange(count), layout.group_nodes)
    dimension = layout.dimension
    used[positions[0], positions[1], :dimension] = vectors.view(np.uint32)
    used[positions[0], positions[1], dimension] = graph.degrees
    used[positions[0], positions[1], dimension + 1 :] = graph.neighbours[:, : layout.degree].view(np.uint32)
    return words


class DiskGraph:
    """A searchable DISKANN graph, with its PQ codes in memory and its node records read through `groups`.

    It is safe for concurrent searches.
    """

    def __init__(
        self, layout: Layout, books: Floats, codes: np.ndarray, groups: NodeGroups, cached_groups: int
    ) -> None:
        self._layout = layout
        self._placing = layout.placing
        self._books = books
        self._book_squares = np.einsum("mcd,mcd->mc", books, books)
        self._codes = codes.view()
        self._codes.flags.writeable = False
        self._groups = groups
        self._cached_groups = cached_groups
        self._cached: np.ndarray | None = None

    def walk(self, queries: Floats, list_size: int, beam: int, is_distance: bool, advance: Advance) -> BeamState:
        """Run beam searches for `queries` (q, dim) to completion, with `list_size` candidates each.

        `advance` is the `step` kernel or its NumPy fallback. The caller chooses, since loading numba takes more memory
        than the PQ codes of a million vectors.
        """
        queries = queries.copy()  # numba would compile again for a read-only array.
        table_queries = self._lengthen(queries) if is_distance else queries
        batch = BeamQueries(queries, self._tables(table_queries, is_distance), is_distance)
        walk = start_beam_search(len(queries), len(self._codes), min(list_size, len(self._codes)), beam)
        walk.distances[:, 0] = batch.tables[:, np.arange(len(self._books)), self._codes[0]].sum(axis=1)
        cached = self._cached_words()
        cached_count = min(cached.size // self._placing.group_words * self._placing.group_nodes, len(self._codes))
        is_all_cached = cached_count == len(self._codes)
        words = np.empty((0 if is_all_cached else walk.frontier.size, self._placing.group_words), np.uint32)
        buffers = [memoryview(row.view(np.uint8).data) for row in words]
        flat_words = words.reshape(-1)
        starts = np.zeros(walk.frontier.shape, np.int64)
        records = Records(
            floats=flat_words.view(np.float32),
            integers=flat_words.view(np.int32),
            starts=starts,
            cached_floats=cached.view(np.float32),
            cached_integers=cached.view(np.int32),
            cached_count=cached_count,
            placing=self._placing,
        )
        remaining = len(queries)
        while remaining:
            if not is_all_cached:
                self._fetch(walk, records, buffers)
            remaining = advance(self._codes, batch, records, walk)
        return walk

    def _fetch(self, walk: BeamState, records: Records, buffers: Sequence[memoryview]) -> None:
        """Read the uncached records of the nodes that the searches visit next, and note their offsets in `records`.

        Each group of disk sectors is read only once.
        """
        placing = self._placing
        frontier = walk.frontier
        pending = np.arange(frontier.shape[1]) < walk.frontier_counts[:, None]
        uncached = np.nonzero(pending & (frontier >= records.cached_count))
        nodes = frontier[uncached].astype(np.int64)
        if len(nodes):
            groups, slots = np.unique(nodes // placing.group_nodes, return_inverse=True)
            self._groups.read(groups.tolist(), buffers[: len(groups)])
            records.starts[uncached] = slots * placing.group_words + nodes % placing.group_nodes * placing.record_words

    def _cached_words(self) -> np.ndarray:
        """Return the cached node records near the entry point, as one flat array of 4-byte words.

        The first call reads them from disk. Concurrent first calls may each do so.
        """
        if self._cached is None:
            cached = self._groups.first(self._cached_groups).reshape(-1)
            cached.flags.writeable = False
            self._cached = cached
        return self._cached

    @cached_property
    def _row_length(self) -> float:
        """The norm that all non-zero rows share, judged by the first nodes; 0 if they have no common norm."""
        layout = self._layout
        groups = self._cached_words().reshape(-1, layout.group_words)
        needed_groups = -(-min(MEASURED_NODES_MIN, len(self._codes)) // layout.group_nodes)
        if len(groups) < needed_groups:
            groups = self._groups.first(needed_groups)
        groups = groups[: -(-MEASURED_NODES_MAX // layout.group_nodes), : layout.group_nodes * layout.record_words]
        vectors = groups.reshape(-1, layout.record_words)[:, : layout.dimension].view(np.float32)
        squares = np.einsum("ij,ij->i", vectors, vectors, dtype=np.float64)
        squares = squares[squares > 0]  # The last group is padded with zeros.
        if not len(squares) or squares.max() > EQUAL_SQUARE_RATIO * squares.min():
            return 0.0
        length = float(np.sqrt(squares.mean()))
        mean = vectors.sum(axis=0, dtype=np.float64) / len(squares)
        return 0.0 if np.linalg.norm(mean) > OFFSET_SHARE_MAX * length else length

    def _lengthen(self, queries: Floats) -> Floats:
        """Scale queries with a small norm up to the rows' norm, if all rows have the same norm.

        Scaling does not change the true L2 order of such rows. But a PQ table ranks by |c|² - 2 q·c, where c is a row's
        PQ approximation. Differences in |c|² are then pure quantization error, which outweighs q·c for a query with a
        small norm, such as a mean of embeddings.
        """
        if not self._row_length:
            return queries
        lengths = np.sqrt(np.einsum("ij,ij->i", queries, queries, dtype=np.float64))
        is_short = (lengths > 0) & (lengths < SHORT_QUERY_SHARE * self._row_length)
        factors = np.divide(self._row_length, lengths, out=np.ones_like(lengths), where=is_short)
        return np.asarray(queries * factors[:, None], np.float32)

    def _tables(self, queries: Floats, is_distance: bool) -> Floats:
        """Return the PQ distance tables (q, m, 256), omitting the term that is constant per query."""
        part_count, _, width = self._books.shape
        padded = np.zeros((len(queries), part_count * width), np.float32)
        padded[:, : queries.shape[1]] = queries
        parts = padded.reshape(len(queries), part_count, width).transpose(1, 2, 0)
        products = np.matmul(self._books, parts).transpose(2, 0, 1)
        return np.ascontiguousarray(self._book_squares - 2 * products if is_distance else -products, np.float32)
