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
from elanus.index.contract import BestRows, RowMask, SearchParams
from elanus.index.native import structs
from elanus.index.native.structs import BFLOAT16, BYTES, FLOAT16, FLOAT32, INT8, TWO_BITS, Graph, Request, Walk
from elanus.index.scan.brute_force import SPARSE_SHARE
from elanus.index.scan.faiss_kernels import FaissGraph, library
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

KERNEL: Final = Program("graph", "elanus.index.native.entries", "elanus.index.native.simd")
KERNEL_ROWS_MIN: Final = 1024
"""The kernel serves every segment that is large enough for an index (`registry.INDEX_ROWS_MIN`).

Smaller graphs, such as the simulator's, are left to faiss, and so never depend on the state of the kernel cache.
"""

SCRATCH_BYTES_MIN: Final = 1 << 16
CACHED_SCRATCH_BYTES_MAX: Final = 4 * MIB
"""Larger scratch memory is freed after its search."""

SLACK_EF_MAX: Final = 8192
"""The widest pool of a walk by slack. Its scratch memory is still cached, and inserting into it is still cheap."""
WALK_EFFORT: Final = "walk_effort"
"""An internal search parameter: the multiple of the calibrated slack and pool to walk with.

It marks an `ef` beside it as calibrated, and so as meant for faiss, whereas the user's own `ef` allows no slack.
"""

CALL_US: Final = 8.0
EF_US, EF_BYTE_US = 0.15, 0.001
SCANNED_ROW_NS, SCANNED_BYTE_NS = 6.0, 0.06
RESCORED_BYTE_NS: Final = 0.15
"""Costs per query, in the units of `scan.brute_force`. `EF_BYTE_US` is for M 16. Measured on 60k x 384."""

KERNEL_METRICS: Final = {Metric.L2: structs.L2, Metric.IP: structs.IP, Metric.COSINE: structs.COSINE}
_ENCODINGS: Final = {np.float32: FLOAT32, np.float16: FLOAT16, np.uint16: BFLOAT16, np.int8: INT8}
_CODE_NAMES: Final = {BYTES: "sq8", TWO_BITS: "two bits"}
_idle_scratch: Final[list[np.ndarray]] = []
"""At most one for each thread that has searched."""


class Widths(NamedTuple):
    """The pool sizes and the slack of a walk; see `structs.Request`."""

    ef: int
    ef_per_rank: float
    usual_rank: int
    first_ef: int
    ef_max: int
    slack: float = 0.0

    @classmethod
    def fixed(cls, ef: int) -> Widths:
        """Return the widths of a walk that does not adapt to its filter."""
        return cls(ef, 0.0, 0, ef, ef)

    @classmethod
    def with_slack(cls, ef: int, slack: float, ef_max: int) -> Widths:
        """Return the widths of a walk that adapts to its query, but not to its filter."""
        return cls(ef, 0.0, 0, ef, max(ef, ef_max), slack)


class Slack(NamedTuple):
    """A walk's slack (0: none), and the width that it typically leads to (0: unknown)."""

    value: float = 0.0
    typical_ef: int = 0


class KernelSearch:
    """A walk or a scan that lacks only its queries. It may run on several threads at once."""

    def __init__(self, entry: str, fields: Mapping[str, float], dimension: int, alive: object) -> None:
        self._entry, self._k, self._dimension, self._alive = entry, int(fields["k"]), dimension, alive
        self._request = Request.packed(**fields)

    def run(self, queries: np.ndarray) -> tuple[BestRows, int]:
        """Return the best rows, and the number of queries that got fewer than k. The kernel must be ready."""
        queries = np.ascontiguousarray(queries, np.float32)
        count, dimension = queries.shape
        if dimension != self._dimension:
            raise InvariantError("queries and vectors differ in dimension")
        scores, rows = np.empty((count, self._k), np.float32), np.empty((count, self._k), np.int64)
        try:
            scratch = _idle_scratch.pop()
        except IndexError:
            scratch = new_scratch(SCRATCH_BYTES_MIN)
        call = KERNEL.entries[self._entry]
        while (short := call(scratch, self._request, queries, count, scores, rows)) < 0:
            scratch = new_scratch(-short)
        if scratch.nbytes <= CACHED_SCRATCH_BYTES_MAX:
            _idle_scratch.append(scratch)
        return BestRows(scores, rows), short

    def final_width(self, query: np.ndarray) -> int:
        """Walk for one float32 query (dim,), and return the width of its last pool, or 0 if the walk gives up."""
        query, scratch = np.ascontiguousarray(query, np.float32), new_scratch(SCRATCH_BYTES_MIN)
        check(query.shape == (self._dimension,), "the query and the vectors differ in dimension")
        scores, rows = np.empty(self._k, np.float32), np.empty(self._k, np.int64)
        while (short := KERNEL.entries[self._entry](scratch, self._request, query, 1, scores, rows)) < 0:
            scratch = new_scratch(-short)
        return 0 if short else int(np.frombuffer(scratch, Walk.dtype(), 1)["size"][0])


def new_scratch(size_bytes: int) -> np.ndarray:
    """Return scratch memory for one thread in the kernel."""
    scratch = np.empty(size_bytes // 8 + 1, np.int64)
    scratch[0] = scratch.nbytes
    return scratch


class KernelGraph:
    """A loaded graph as the kernel sees it."""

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
        self.walked_name = _CODE_NAMES.get(int(fields["encoding"]), "vectors")
        """What a walk reads, for a profile."""
        self._scored: KernelGraph | None = None
        """The last result of `scored_by`, without its column, whose file may be evicted."""
        self._packed_exact = None
        if self.has_links and fields["encoding"] == BYTES and fields["exact_encoding"] != BYTES:
            self._packed_exact = Graph.packed(**{**fields, **_walking_exact(fields)})

    @classmethod
    def of(
        cls, index: FaissGraph, exact: Any, metric: Metric, alive: object, norm_max: float = math.inf
    ) -> KernelGraph | None:
        """Describe a faiss HNSW index, or return None if the kernel cannot read its storage.

        The faiss index `exact` gives the scores. `alive` owns the memory of both. For IP, a known bound `norm_max`
        on the vectors' norms lets a scan rescore fewer rows.
        """
        walked, scored = storage_fields(index.storage), storage_fields(exact)
        if walked is None or scored is None:
            return None
        bound = {"norm_max": 1.0 if metric is Metric.COSINE else norm_max}
        return cls(link_fields(index, metric) | walked | _scoring_by_rows(scored) | bound, alive)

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
        """Return these codes with links among their first rows. `alive` owns the memory that `fields` point to."""
        return KernelGraph({**self._fields, **fields}, (self._alive, alive))

    def scored_by(self, vectors: Vectors) -> KernelGraph:
        """Return this graph with its scores taken from a column."""
        values = vectors.scattered_values
        exact, template = _exact_fields(values), self._scored
        if template is None or not exact.items() <= template._fields.items():
            zeros = np.zeros(self._dimension, np.float32)
            if self._fields["metric"] == structs.COSINE:
                exact["zeros"] = address_of(zeros)
            template = self._scored = KernelGraph({**self._fields, **exact}, (self._alive, zeros))
        scored = copy(template)
        scored._alive = template, values
        return scored

    def on_vectors(self) -> KernelGraph:
        """Return this graph with a walk that reads the vectors which give its scores."""
        return KernelGraph({**self._fields, **_walking_exact(self._fields)}, self._alive)

    def estimating(self) -> KernelGraph:
        """Return this graph with the scores of what its walk reads."""
        return KernelGraph({**self._fields, **_scoring_by_rows(self._fields), "zeros": 0}, self._alive)

    def on_two_bits(self, rows: np.ndarray, basis: np.ndarray) -> KernelGraph:
        """Return these links over two-bit codes, with estimated scores. See `structs.Graph.basis`."""
        padded = self._dimension + -self._dimension % structs.PADDED_DIMENSIONS
        shapes = (
            (self._fields["row_count"], padded // 4 + structs.ROW_TERM_BYTES),
            (1 + structs.ROTATION_ROUNDS, padded),
        )
        check((rows.shape, basis.shape) == shapes, "the codes do not fit the graph")
        coded = {"rows": address_of(rows), "encoding": TWO_BITS, "row_bytes": rows.shape[1], "basis": address_of(basis)}
        return KernelGraph({**self._fields, **coded}, (self._alive, rows, basis)).estimating()

    def skipping(self, copies: np.ndarray | None) -> KernelGraph:
        """Return this graph with the bitmap of copies that `builder.build_graph` returned for it."""
        if copies is None:
            return self
        check(copies.shape == (int(self._fields["row_count"]) // 64 + 1,), "the bitmap does not fit the graph")
        return KernelGraph({**self._fields, "copies": address_of(copies)}, (self._alive, copies))

    def walk_us(self, k: int, ef: float) -> float:
        """Estimate the microseconds of one walk; infinite without links."""
        if not self.has_links:
            return math.inf
        return CALL_US + self._unlinked_us + ef * self._ef_us + k * self._rescored_us

    def scan_us(self, k: int, passing: int) -> float:
        """Estimate the microseconds of one scan; infinite without codes."""
        return CALL_US + 3 * k * self._rescored_us + passing * self._row_us if self.has_codes else math.inf

    def rows_us(self, row_count: int) -> float:
        """Estimate the microseconds in which a scan reads this many rows."""
        return row_count * self._row_us

    def ef_within(self, cost_us: float) -> int:
        """Return the width of a walk that takes about this long."""
        return int(cost_us / self._ef_us)

    def walk(self, k: int, mask: RowMask | None, widths: Widths) -> KernelSearch:
        """Prepare a walk. A query gets no rows if it needs more than `widths.ef_max`."""
        check(self.has_links, "only a graph with links can be walked")
        check(0 < k <= widths.first_ef <= widths.ef_max, "a walk's pool is smaller than its result")
        exact_graph = 0 if self._packed_exact is None else address_of(self._packed_exact)
        return self._search("search", k, mask, {**widths._asdict(), "exact_graph": exact_graph})

    def scan(self, k: int, mask: RowMask | None, norm_max: float | None = None) -> KernelSearch:
        """Prepare an exact scan of the rows that a walk reads. `norm_max` replaces the graph's bound on norms."""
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
    """The base class of indexes that the kernel may search."""

    kernel_graph: KernelGraph | None = None
    null_count = 0
    """The rows to which no link leads. Every mask leaves them out."""
    walk_cost_factor = 1.0
    """The factor on the estimated cost of a walk. Tests lower it, so that even a tiny graph is walked."""
    walks_column = False
    """Whether the codes misrank, so that only a walk on the column's vectors keeps the recall."""
    scores_exactly: bool

    def needs_estimates(self, vectors: Vectors) -> bool:
        """Return whether searches should estimate scores from the codes, since these vectors or the file are cold."""
        return False

    def verify_all(self) -> None:
        """Verify the parts of the file that are not verified yet. Raises CorruptedError."""

    def ef_for(self, k: int, rank: int | None, params: SearchParams) -> int:
        """Return the first pool of a top-k walk for the `rank` nearest rows; for None, what `params` ask for."""
        raise NotImplementedError

    def slack_for(self, k: int, rank: int | None, params: SearchParams) -> Slack:
        """Return the slack of the same walk."""
        return Slack()


def link_fields(index: FaissGraph, metric: Metric) -> dict[str, float]:
    """Describe the shape and the links of a faiss HNSW index."""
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
    """Describe the rows of a flat or scalar-quantized faiss index, or return None for an unknown encoding."""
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
        kinds = faiss.ScalarQuantizer
        known = {kinds.QT_8bit_direct_signed: BYTES, kinds.QT_fp16: FLOAT16, kinds.QT_bf16: BFLOAT16}
        if storage.sq.qtype not in known:
            return None
        fields = {"encoding": known[storage.sq.qtype], "step": 1.0}
    return fields | {"rows": int(storage.codes.data() or 0), "row_bytes": storage.code_size}


def _walking_exact(fields: Mapping[str, float]) -> dict[str, float]:
    return {"rows": fields["exact"], "encoding": fields["exact_encoding"], "row_bytes": fields["exact_bytes"]}


def _scoring_by_rows(fields: Mapping[str, float]) -> dict[str, float]:
    return {"exact": fields["rows"], "exact_encoding": fields["encoding"], "exact_bytes": fields["row_bytes"]}


def _exact_fields(values: np.ndarray) -> dict[str, float]:
    """Describe the vectors that give the scores."""
    encoding, row_bytes = _ENCODINGS[values.dtype.type], values.shape[1] * values.itemsize
    return {"exact": address_of(values), "exact_encoding": encoding, "exact_bytes": row_bytes}
