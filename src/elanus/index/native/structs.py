"""The structs and constants that Python shares with the graph kernel.

Every field is a 64-bit integer or float. A field that points to an array or a struct holds its address, or 0 for none.
"""

from __future__ import annotations

from typing import Final

from elanus.base.native.language import Cast, Struct

BYTES, FLOAT32, FLOAT16, BFLOAT16, INT8, TWO_BITS = range(6)
"""The encodings of a row: uniform SQ8 codes (`BYTES`), four types of plain values, and two-bit codes."""
L2, IP, COSINE = range(3)
LINE_BYTES: Final = 64
"""The size of a CPU cache line, in bytes."""
PATH_LEVELS: Final = 3
"""The number of upper HNSW levels on which a build finds each new row's nearest row, to sort the insertions by them."""
PADDED_DIMENSIONS: Final = 64
"""Two-bit codes pad a vector's dimension to a multiple of this number."""
ROTATION_ROUNDS: Final = 3
"""The rounds of sign flips and Walsh-Hadamard transforms that rotate a vector for two-bit codes."""
FACTOR, CENTRE_PRODUCT, SQUARE = range(3)
"""The indexes of the three float32 values that follow a row's two-bit codes.

With r = row - centre, where the centre is the mean row, they hold the codes' scale, centre · r, and r · r.
"""
ROW_TERM_BYTES: Final = 12
"""The size of the three float32 that follow each row's two-bit codes, in bytes."""


class Graph(Struct):
    """An HNSW graph in faiss's layout, with its vectors.

    A row's links are int32, padded with -1: 2 * `degree` of them on level 0, then `degree` on each higher level.
    """

    links: int
    offsets: int
    """The address of int64 (n,): where each row's links start."""
    degree: int
    entry: int
    top_level: int
    row_count: int
    unlinked_count: int
    """The number of a growing column's last rows that have no links or `offsets` yet.

    A graph search scores each of these rows that passes the filter.
    """
    dimension: int
    metric: int
    copies: int
    """The address of a bitmap of the rows that repeat an earlier row's vector, int64 (n // 64 + 1,), or 0.

    The traversal skips these rows. The rows with one vector form a chain in ascending order, in which each row's first
    link on level 0 leads to the next.
    """

    rows: int
    """The address of the vectors or codes that a graph search traverses. For COSINE they were normalized."""
    encoding: int
    row_bytes: int
    middle: float
    step: float
    """The SQ8 quantization step: the code c stands for `middle` + (c - 128) * `step`. The *signed code* is c - 128."""
    basis: int
    """For `TWO_BITS`, the address of padded float32 vectors: the mean row, then the signs of each rotation round.

    If a row has b bytes of codes, byte i holds the rotated dimensions i, b + i, 2b + i and 3b + i, lowest bits first.
    """
    norm_max: float
    """An upper bound on the norms of the encoded vectors, which is the default for `Request.norm_max`."""
    terms: int
    """During a build, the address of float32 (n,): a precomputed part of each row's distances, such as |x|² for L2.

    The address is 0 if the distances have no such part.
    """
    vamana_degree: int
    """During the build of a Vamana graph, the most links that a row keeps after pruning; otherwise 0.

    A row has more slots than this, so that it is pruned less often.
    """

    exact: int
    """The address of the vectors from which the reported scores are computed."""
    exact_encoding: int
    exact_bytes: int
    zeros: int
    """The address of a float32 zero vector if COSINE has to normalize the `exact` vectors, and otherwise 0.

    The kernel computes a vector's norm as its L2 distance from this zero vector.
"""


class Request(Struct):
    """The parameters of a graph search or a scan, without the queries."""

    graph: int
    exact_graph: int
    """The address of a `Graph` over the exact vectors, or 0. It serves queries for which the codes are too coarse."""
    k: int
    keep: int
    """The address of the filter, bool (n,), or 0."""

    ef: int
    ef_per_rank: float
    """The growth of the candidate list per row that the filter rejects. With 0, the list does not adapt to the filter.

    If the k-th passing row has rank r in the list, the list needs `ef + ef_per_rank * (r - k)` entries.
    """
    usual_rank: int
    """The rank in the candidate list of the k-th row to pass the filter, beyond which the list grows twice as fast.

    The passing rows may then all be at the list's far end, where recall is low.
    """
    first_ef: int
    ef_max: int
    slack: float
    """The share by which a row may be farther away than the k-th best and still have its links followed (0: off)."""

    scanned: int
    listed: int
    """For a scan, the address of the passing rows, int64 (`scanned`,), or 0 to test all rows by `keep`."""
    norm_max: float
    """For a scan by IP or COSINE, an upper bound on the norms of the encoded vectors."""


class Insertion(Struct):
    """Rows to insert, which the threads of a build take `chunk` at a time."""

    taken: int
    """The number of rows that threads have taken. It is the first field, so it has the struct's own address."""
    chunk: int
    graph: int
    rows: int
    """The address of the row numbers to process, int64 (`count`,)."""
    count: int
    ef: int
    """The candidate list size of an insertion (efConstruction), or 0 to prune a Vamana graph's links instead."""
    levels: int
    """The address of int32 (n,): the number of each row's levels."""
    locks: int
    """The address of the spin locks: one byte for each row of the graph."""
    paths: int
    """The address of int32 (`count`, PATH_LEVELS) that receives each row's nearest rows on the upper levels.

    If the address is set, no row is inserted. It is 0 for an insertion.
    """
    base: int
    """The address of an older `Graph` whose links are copied instead of inserting rows, or 0.

    If it is set, `rows` and `levels` refer to the older graph.
    """
    new_rows: int
    """With `base`, the address of int64: the new number of each of the older graph's rows, or -1 if it is removed."""


class Walk(Struct):
    """The state of one thread's graph search or scan.

    The struct lies at the start of the thread's scratch memory, and its working arrays follow it there.
    """

    capacity: int
    """The size of the scratch memory in bytes, set by Python."""
    scored: int
    """The number of distances that the last kernel call computed, including those of rescoring."""

    query: int
    """The address of the query as float32, normalized for COSINE."""
    floats: int
    narrow: int
    """The address of the query's signed codes as int8."""
    wide: int
    """The address of the query's signed codes as int16."""
    bias: int
    scale: float
    constant: float
    """The summand of each distance that depends on the query alone.

    A row's distance is `constant` + `scale` * (row codes · query codes) + a summand that depends on the row alone. The
    codes are signed.
    """
    unit: float
    """The value of one step of the query's codes, for IP and COSINE."""
    rotated: int
    """For `TWO_BITS`, the address of two padded float32 vectors, in which the query is rotated."""
    weight: float
    """For `TWO_BITS`, the factor with which a row's stored inner product with the mean row enters its distance."""

    pool: int
    """The address of the candidate list: the best packed (distance, row) pairs so far, int64 (`size`,), ascending."""
    size: int
    batch: int
    """The address of the row numbers to score next, int64. Scoring replaces each by a packed (distance, row) pair."""
    visited: int
    """The address of a bitmap of the rows that were scored."""
    spill: int
    """The address of the packed (distance, row) pairs that did not fit into the candidate list, int64 (`spilled`,).

    Pairs beyond the first `spill_max` are dropped.
    """
    spilled: int
    spill_max: int


as_graph: Final = Cast(Graph)
as_request: Final = Cast(Request)
as_insertion: Final = Cast(Insertion)
as_walk: Final = Cast(Walk)
