"""The Python side of the graph kernel: describes a faiss HNSW index to it, and calls its walk and its scan.

The kernel reads and writes faiss's own arrays. So the file format is faiss's, either can search what the other built,
and nothing is converted or copied when an index is loaded.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from copy import copy
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.errors import InvariantError, check
from elanus.base.limits import MIB
from elanus.base.native.language import address_of
from elanus.base.native.program import Program
from elanus.index.contract import BestRows, Floats, RowMask, Rows, SearchParams
from elanus.index.native import structs
from elanus.index.native.structs import BFLOAT16, BYTES, FLOAT16, FLOAT32, INT8, TWO_BITS, Graph, Request, Walk
from elanus.index.scan.faiss_kernels import FaissGraph, library
from elanus.index.vectors import SPARSE_SHARE, Vectors
from elanus.model.types import Metric

KERNEL: Final = Program("graph", "elanus.index.native.entries", "elanus.index.native.simd")
KERNEL_ROWS_MIN: Final = 1024
"""The fewest rows for which Elanus builds and searches a graph with its own compiled code instead of faiss.

Every segment that is large enough for an index has this many (`registry.INDEX_ROWS_MIN`). Smaller graphs occur in
simulation tests, for example. With faiss, they never depend on whether the compiled code is cached.
"""

SCRATCH_BYTES_MIN: Final = 1 << 16
"""The initial size of a thread's scratch memory, in bytes. The kernel reports if a call needs more."""
CACHED_SCRATCH_BYTES_MAX: Final = 4 * MIB
"""The largest scratch memory that is kept for the next search, in bytes."""

SLACK_EF_MAX: Final = 8192
"""The largest size to which a graph search's candidate list may grow by its slack (see `Widths`), in entries.

Up to this size, the search's scratch memory is cached, and inserting into the list is cheap.
"""
WALK_EFFORT: Final = "walk_effort"
"""The name of an internal search parameter: a factor that makes a graph search more or less thorough.

It multiplies the initial `ef` and the slack, which is how far beyond the k-th best distance the search looks.

Its presence also tells where an `ef` in the same parameters comes from:

- Present: `ef` was chosen automatically, and is meant only for faiss.
- Absent: the user set `ef`, and the search uses no slack.
"""

CALL_US: Final = 8.0
"""The fixed cost of one query in the kernel, in microseconds.

All costs in this module were measured on 60,000 rows of 384 dimensions.
"""
EF_US: Final = 0.15
"""The cost of a graph search per unit of `ef`, apart from reading the rows, in microseconds."""
EF_BYTE_US: Final = 0.001
"""The cost of a graph search per unit of `ef` and per byte of a stored row, at M = 16, in microseconds."""
SCANNED_ROW_NS: Final = 6.0
"""The fixed cost of scanning one row, in nanoseconds."""
SCANNED_BYTE_NS: Final = 0.06
"""The cost of scanning one byte of a row, in nanoseconds."""
RESCORED_BYTE_NS: Final = 0.15
"""The cost of rescoring one byte of a row's vector, in nanoseconds."""

KERNEL_METRICS: Final = {Metric.L2: structs.L2, Metric.IP: structs.IP, Metric.COSINE: structs.COSINE}
_ENCODINGS: Final = {np.float32: FLOAT32, np.float16: FLOAT16, np.uint16: BFLOAT16, np.int8: INT8}
_CODE_NAMES: Final = {BYTES: "sq8", TWO_BITS: "two bits"}
_idle_scratch: Final[list[np.ndarray]] = []
"""Scratch memory that no search is using: at most one array for each thread that has searched."""


class Widths(NamedTuple):
    """The rules for the size of a graph search's candidate list, which holds the best rows seen so far.

    The list starts with `first_ef` entries, and grows for two reasons:

    - A filter. If the k-th passing row has rank r in the list, the list needs `ef + ef_per_rank * (r - k)` entries.
      Each rank beyond `usual_rank` counts twice.
    - A `slack`. The list grows until the search has followed the links of every row that it has seen and that is at
      most this share farther away than the k-th best.

    The search gives up if it needs more than `ef_max` entries.
    """

    ef: int
    ef_per_rank: float
    usual_rank: int
    first_ef: int
    ef_max: int
    slack: float = 0.0

    @classmethod
    def fixed(cls, ef: int) -> Widths:
        """Return the rules for a candidate list that always has `ef` entries, whatever the query and the filter."""
        return cls(ef, 0.0, 0, ef, ef)

    @classmethod
    def with_slack(cls, ef: int, slack: float, ef_max: int) -> Widths:
        """Return the size limits of a graph search's candidate list that starts at `ef` entries and may reach `ef_max`.

        The list grows to hold the rows that are nearly as close as the k-th best: with a `slack` of 0.06, those up to 6
        % farther away. It does not grow to make up for rows that a filter rejects.
        """
        return cls(ef, 0.0, 0, ef, max(ef, ef_max), slack)


class Slack(NamedTuple):
    """How far a graph search looks beyond its k-th best hit before it stops.

    With a `value` of 0.06, it also follows the links of rows that are up to 6 % farther away than that hit. 0 turns
    this off. `typical_ef` is the size that the candidate list typically reaches as a result (0: unknown).
    """

    value: float = 0.0
    typical_ef: int = 0


class KernelSearch:
    """A prepared graph search or scan in the graph kernel, to which `run` passes queries. Threads may share it."""

    def __init__(self, entry: str, fields: Mapping[str, float], dimension: int, alive: object) -> None:
        self._entry = entry
        self._k = int(fields["k"])
        self._dimension = dimension
        self._alive = alive
        self._request = Request.packed(**fields)

    def run(self, queries: np.ndarray) -> tuple[BestRows, int]:
        """Search for `queries` (q, dim), and return their top k and the number of queries that got fewer than k hits.

        The compiled search code (`KERNEL`) must be loaded.
        """
        queries = np.ascontiguousarray(queries, np.float32)
        query_count, dimension = queries.shape
        if dimension != self._dimension:
            raise InvariantError("queries and vectors differ in dimension")
        scores = np.empty((query_count, self._k), np.float32)
        rows = np.empty((query_count, self._k), np.int64)
        try:
            scratch = _idle_scratch.pop()
        except IndexError:
            scratch = new_scratch(SCRATCH_BYTES_MIN)
        call = KERNEL.entries[self._entry]
        while (short_count := call(scratch, self._request, queries, query_count, scores, rows)) < 0:
            scratch = new_scratch(-short_count)
        if scratch.nbytes <= CACHED_SCRATCH_BYTES_MAX:
            _idle_scratch.append(scratch)
        return BestRows(scores, rows), short_count

    def final_width(self, query: np.ndarray) -> int:
        """Search for one float32 query (dim,), and return the candidate list's final size (0: the search gave up)."""
        query = np.ascontiguousarray(query, np.float32)
        scratch = new_scratch(SCRATCH_BYTES_MIN)
        check(query.shape == (self._dimension,), "the query and the vectors differ in dimension")
        scores = np.empty(self._k, np.float32)
        rows = np.empty(self._k, np.int64)
        while (short_count := KERNEL.entries[self._entry](scratch, self._request, query, 1, scores, rows)) < 0:
            scratch = new_scratch(-short_count)
        return 0 if short_count else int(np.frombuffer(scratch, Walk.dtype(), 1)["size"][0])


def new_scratch(size_bytes: int) -> np.ndarray:
    """Allocate at least `size_bytes` of scratch memory for one thread's kernel calls."""
    scratch = np.empty(size_bytes // 8 + 1, np.int64)
    scratch[0] = scratch.nbytes
    return scratch


class KernelGraph:
    """A description of an HNSW graph and its vectors, for passing to the compiled search code.

    `fields` has the values of a `structs.Graph`, some of which are raw addresses. `alive` is the object that owns that
    memory. The instance keeps a reference to it, so that the memory is not freed.
    """

    def __init__(self, fields: Mapping[str, float], alive: object) -> None:
        self._fields = fields
        self._alive = alive
        self._packed = Graph.packed(**fields)
        self._dimension = int(fields["dimension"])
        self._ef_us = EF_US + EF_BYTE_US * fields["row_bytes"] * math.sqrt(fields["degree"] / 16)
        self._row_us = (SCANNED_ROW_NS + SCANNED_BYTE_NS * fields["row_bytes"]) / 1000
        self._rescored_us = fields["exact_bytes"] * RESCORED_BYTE_NS / 1000
        self._unlinked_us = fields.get("unlinked_count", 0) * self._row_us
        self.has_links = fields["degree"] > 0
        self.has_codes = fields["encoding"] in (BYTES, TWO_BITS)
        self.has_two_bits = fields["encoding"] == TWO_BITS
        self.margin = fields["step"] if fields["encoding"] == BYTES else math.nan
        """About the largest error of an SQ8 score for a query of unit length; NaN for other codes."""
        self.walked_name = _CODE_NAMES.get(int(fields["encoding"]), "vectors")
        """The name, for profiles, of what a walk reads: SQ8 codes, two-bit codes or vectors."""
        self._scored: KernelGraph | None = None
        """The last result of `scored_by`. It holds no reference to the column, so that the file can be evicted."""
        self._packed_exact = None
        if self.has_links and fields["encoding"] == BYTES and fields["exact_encoding"] != BYTES:
            self._packed_exact = Graph.packed(**{**fields, **_walking_exact(fields)})

    @classmethod
    def of(
        cls, index: FaissGraph, exact: Any, metric: Metric, alive: object, norm_max: float = math.inf
    ) -> KernelGraph | None:
        """Describe a faiss HNSW index, or return None if the kernel cannot read its storage.

        Scores are computed from the vectors in the faiss index `exact`. `alive` owns the memory of both indexes. For
        IP, a known bound `norm_max` on the vectors' norms lets a scan rescore fewer rows.
        """
        walked_fields = storage_fields(index.storage)
        exact_fields = storage_fields(exact)
        if walked_fields is None or exact_fields is None:
            return None
        bound = {"norm_max": 1.0 if metric is Metric.COSINE else norm_max}
        return cls(link_fields(index, metric) | walked_fields | _scoring_by_rows(exact_fields) | bound, alive)

    @classmethod
    def of_parts(cls, frame: FaissGraph, slots: np.ndarray, codes: np.ndarray, metric: Metric) -> KernelGraph:
        """Describe a faiss HNSW index whose link `slots` and SQ8 `codes` are held outside it."""
        storage = storage_fields(frame.storage)
        assert storage is not None
        fields = link_fields(frame, metric) | storage | {"links": address_of(slots), "rows": address_of(codes)}
        bound = {"norm_max": 1.0 if metric is Metric.COSINE else math.inf}
        return cls(fields | _scoring_by_rows(fields) | bound, (frame, slots, codes))

    @classmethod
    def of_codes(
        cls, codes: np.ndarray, middle: float, step: float, vectors: Vectors, metric: Metric, norm_max: float
    ) -> KernelGraph:
        """Describe the SQ8 codes (n, dim) of a column as a graph without links, which can only be scanned."""
        check(codes.shape == vectors.values.shape, "the codes and the vectors differ in shape")
        row_count, dimension = codes.shape
        fields: dict[str, float] = {
            "degree": 0,
            "row_count": row_count,
            "dimension": dimension,
            "metric": KERNEL_METRICS[metric],
        }
        fields |= {"rows": address_of(codes), "encoding": BYTES, "row_bytes": dimension, "middle": middle, "step": step}
        fields |= _exact_fields(vectors.values) | {"norm_max": norm_max}
        zeros = np.zeros(dimension, np.float32)
        if metric is Metric.COSINE:
            fields |= {"zeros": address_of(zeros), "norm_max": 1.0}
        return cls(fields, (codes, vectors.values, zeros))

    def with_links(self, fields: Mapping[str, float], alive: object) -> KernelGraph:
        """Return a copy of this graph with the links that `fields` describe, whose memory `alive` owns."""
        return KernelGraph({**self._fields, **fields}, (self._alive, alive))

    def scored_by(self, vectors: Vectors) -> KernelGraph:
        """Return a copy of this graph that computes its final scores from the column `vectors`."""
        values = vectors.scattered_values
        exact = _exact_fields(values)
        template = self._scored
        if template is None or not exact.items() <= template._fields.items():
            zeros = np.zeros(self._dimension, np.float32)
            if self._fields["metric"] == structs.COSINE:
                exact["zeros"] = address_of(zeros)
            template = self._scored = KernelGraph({**self._fields, **exact}, (self._alive, zeros))
        scored = copy(template)
        scored._alive = template, values
        return scored

    def on_vectors(self) -> KernelGraph:
        """Return a copy of this graph whose searches traverse the exact vectors instead of the quantized codes."""
        return KernelGraph({**self._fields, **_walking_exact(self._fields)}, self._alive)

    def estimating(self) -> KernelGraph:
        """Return a copy of this graph that reports the approximate scores of its quantized codes, without rescoring."""
        return KernelGraph({**self._fields, **_scoring_by_rows(self._fields), "zeros": 0}, self._alive)

    def on_two_bits(self, rows: np.ndarray, basis: np.ndarray) -> KernelGraph:
        """Return a copy of this graph whose searches traverse two-bit codes, and report their estimated scores.

        `rows` are the encoded rows, and `basis` has their centre and rotation (see `structs.Graph.basis`).
        """
        padded = self._dimension + -self._dimension % structs.PADDED_DIMENSIONS
        shapes = (
            (self._fields["row_count"], padded // 4 + structs.ROW_TERM_BYTES),
            (1 + structs.ROTATION_ROUNDS, padded),
        )
        check((rows.shape, basis.shape) == shapes, "the codes do not fit the graph")
        coded = {"rows": address_of(rows), "encoding": TWO_BITS, "row_bytes": rows.shape[1], "basis": address_of(basis)}
        return KernelGraph({**self._fields, **coded}, (self._alive, rows, basis)).estimating()

    def skipping(self, copies: np.ndarray | None) -> KernelGraph:
        """Return a copy of this graph whose traversal skips the rows in `copies`, the bitmap of repeated vectors."""
        if copies is None:
            return self
        check(copies.shape == (int(self._fields["row_count"]) // 64 + 1,), "the bitmap does not fit the graph")
        return KernelGraph({**self._fields, "copies": address_of(copies)}, (self._alive, copies))

    def walk_us(self, k: int, ef: float) -> float:
        """Estimate the microseconds of one top-k graph search with `ef` candidates; infinite if there are no links."""
        if not self.has_links:
            return math.inf
        return CALL_US + self._unlinked_us + ef * self._ef_us + k * self._rescored_us

    def scan_us(self, k: int, passing: int) -> float:
        """Estimate the microseconds of one top-k scan of `passing` rows; infinite if the graph has no codes."""
        if self.has_codes:
            return CALL_US + 3 * k * self._rescored_us + passing * self._row_us
        return math.inf

    def rows_us(self, row_count: int) -> float:
        """Estimate the microseconds in which a scan reads `row_count` rows."""
        return row_count * self._row_us

    def ef_within(self, cost_us: float) -> int:
        """Return the `ef` (candidate list size) at which a graph search takes about `cost_us` microseconds."""
        return int(cost_us / self._ef_us)

    def walk(self, k: int, mask: RowMask | None, widths: Widths) -> KernelSearch:
        """Prepare a top-k graph search. A query gets no rows if it needs more than `widths.ef_max` candidates."""
        check(self.has_links, "only a graph with links can be walked")
        check(0 < k <= widths.first_ef <= widths.ef_max, "a walk's pool is smaller than its result")
        exact_graph = 0 if self._packed_exact is None else address_of(self._packed_exact)
        return self._search("search", k, mask, {**widths._asdict(), "exact_graph": exact_graph})

    def scan(self, k: int, mask: RowMask | None, norm_max: float | None = None) -> KernelSearch:
        """Prepare a top-k scan of the passing rows' codes, which rescores every row that may be among the best.

        `norm_max`, if given, replaces the graph's upper bound on the vectors' norms.
        """
        check(k > 0, "a scan has no result")
        fields = {
            "scanned": self._fields["row_count"],
            "norm_max": self._fields["norm_max"] if norm_max is None else norm_max,
        }
        if mask is not None and mask.count < SPARSE_SHARE * mask.row_count:
            fields |= {"listed": address_of(mask.rows), "scanned": mask.count}
        return self._search("scan", k, mask, fields)

    def _search(self, entry: str, k: int, mask: RowMask | None, fields: dict[str, float]) -> KernelSearch:
        if mask is not None and mask.row_count != self._fields["row_count"]:
            raise InvariantError("the mask and the vectors differ in length")
        keep = None if mask is None or "listed" in fields else np.ascontiguousarray(mask.keep, np.bool_)
        fields |= {"graph": address_of(self._packed), "k": k, "keep": 0 if keep is None else address_of(keep)}
        return KernelSearch(entry, fields, self._dimension, (self, mask, keep))


class KernelSearchable:
    """The base class of indexes that the graph kernel may search."""

    kernel_graph: KernelGraph | None = None
    null_count = 0
    """The number of null rows. No link leads to them, and every mask leaves them out."""
    walk_cost_factor = 1.0
    """The factor on the estimated cost of a graph search. Tests lower it, so that not even a tiny graph is scanned."""
    walks_column = False
    """Whether graph searches must read the column's vectors, because the SQ8 codes would lose too much recall."""
    scores_exactly: bool

    def needs_estimates(self, vectors: Vectors) -> bool:
        """Return whether searches should pick candidates by the quantized vectors, and read few of the full `vectors`.

        They should if the full vectors are not at hand, or if the index file's checksums are not all verified yet.
        """
        return False

    def verify_all(self) -> None:
        """Verify the parts of the index file that are not verified yet. Raises CorruptedError if one is damaged."""

    def ef_for(self, k: int, rank: int | None, params: SearchParams) -> int:
        """Return the initial candidate list size of a top-k graph search that must find the `rank` nearest rows.

        A filtered search has a `rank` above k. If `rank` is None, `params` decide the size.
        """
        raise NotImplementedError

    def slack_for(self, k: int, rank: int | None, params: SearchParams) -> Slack:
        """Return how far a top-k graph search should look beyond its k-th best hit before it stops.

        `rank` is the number of nearest rows that the search must find, which exceeds k if a filter rejects some. If
        `rank` is None, `params` decide.
        """
        return Slack()


def can_scan_narrow(vectors: Vectors) -> bool:
    """Return whether `scan_narrow` can read a column now, which saves widening it. Request the kernel if it could."""
    if not vectors.widening_ns or len(vectors) < KERNEL_ROWS_MIN or not vectors.is_verified:
        return False
    return bool(KERNEL.entries) or KERNEL.request()


def scan_narrow(query: Floats, vectors: Vectors, rows: Rows, squared_distance: bool) -> Floats:
    """Return the inner products or squared distances (m,) of one query (dim,) with a column's `rows` (m,).

    Requires `can_scan_narrow`. The values may differ from faiss's in the last bits.
    """
    values = vectors.values
    query = np.ascontiguousarray(query, np.float32)
    rows = np.ascontiguousarray(rows, np.int64)
    check(query.shape == (vectors.dimension,), "the query and the vectors differ in dimension")
    scores = np.empty(len(rows), np.float32)
    column = values, _ENCODINGS[values.dtype.type], vectors.dimension * values.itemsize
    KERNEL.entries["scan_narrow"](*column, rows, len(rows), query, len(query), squared_distance, scores)
    return scores


def link_fields(index: FaissGraph, metric: Metric) -> dict[str, float]:
    """Return the `structs.Graph` fields that describe the shape and the links of a faiss HNSW index."""
    links = index.hnsw
    return {
        "links": int(links.neighbors.data() or 0),
        "offsets": int(links.offsets.data()),
        "degree": links.nb_neighbors(0) // 2,
        "entry": links.entry_point,
        "top_level": links.max_level,
        "row_count": index.ntotal,
        "dimension": index.d,
        "metric": KERNEL_METRICS[metric],
    }


def storage_fields(storage: Any) -> dict[str, float] | None:
    """Return the `structs.Graph` fields for the rows of a faiss index, or None if the kernel cannot read them."""
    faiss = library()
    storage = faiss.downcast_index(storage)
    if isinstance(storage, faiss.IndexFlat):
        fields: dict[str, float] = {"encoding": FLOAT32}
    elif not isinstance(storage, faiss.IndexScalarQuantizer):
        return None
    elif storage.sq.qtype == faiss.ScalarQuantizer.QT_8bit_uniform:
        low, span = faiss.vector_to_array(storage.sq.trained).tolist()
        step = span / 255 or 1.0
        fields = {"encoding": BYTES, "middle": low + span / 510 + 128 * step, "step": step}
    else:
        quantizer_types = faiss.ScalarQuantizer
        encodings = {
            quantizer_types.QT_8bit_direct_signed: BYTES,
            quantizer_types.QT_fp16: FLOAT16,
            quantizer_types.QT_bf16: BFLOAT16,
        }
        if storage.sq.qtype not in encodings:
            return None
        fields = {"encoding": encodings[storage.sq.qtype], "step": 1.0}
    return fields | {"rows": int(storage.codes.data() or 0), "row_bytes": storage.code_size}


def _walking_exact(fields: Mapping[str, float]) -> dict[str, float]:
    return {"rows": fields["exact"], "encoding": fields["exact_encoding"], "row_bytes": fields["exact_bytes"]}


def _scoring_by_rows(fields: Mapping[str, float]) -> dict[str, float]:
    return {"exact": fields["rows"], "exact_encoding": fields["encoding"], "exact_bytes": fields["row_bytes"]}


def _exact_fields(values: np.ndarray) -> dict[str, float]:
    """Return the `structs.Graph` fields that make the kernel compute its final scores from `values` (n, dim)."""
    encoding = _ENCODINGS[values.dtype.type]
    row_bytes = values.shape[1] * values.itemsize
    return {"exact": address_of(values), "exact_encoding": encoding, "exact_bytes": row_bytes}
