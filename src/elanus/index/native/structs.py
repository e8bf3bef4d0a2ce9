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
"""The number of upper HNSW levels that a build uses to group similar rows, so that it can insert them together.

It finds each new row's nearest row on each of these levels, and sorts the new rows by the result.
"""
PADDED_DIMENSIONS: Final = 64
"""Two-bit codes pad a vector's dimension to a multiple of this number."""
ROTATION_ROUNDS: Final = 3
"""The rounds of sign flips and Walsh-Hadamard transforms that rotate a vector for two-bit codes."""
FACTOR, CENTRE_PRODUCT, SQUARE = range(3)
"""The positions of the three float32 values that are stored with each two-bit quantized vector.

With r = the vector minus the mean of all vectors, the values are:

- `FACTOR`: the scale of the two-bit codes.
- `CENTRE_PRODUCT`: mean · r.
- `SQUARE`: r · r.
"""
ROW_TERM_BYTES: Final = 12
"""The size of the three float32 that follow each row's two-bit codes, in bytes."""
QUERY_LANES: Final = 32
"""The number of a MAX_SIM query's vectors that one scan of 1-bit codes serves."""
SIGN_GROUP_BYTES: Final = 16
"""1-bit codes are padded to a multiple of this many bytes, whose products with a query are summed as int8."""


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
    """The number of rows at the end of the column that have not been inserted into the graph yet.

    They have no links and no `offsets`. A graph search scores each of them that passes the filter.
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
    """The address of the mean vector and the random signs with which vectors are centred and rotated for `TWO_BITS`.

    The mean comes first, followed by one vector of signs for each round of the rotation. All are padded float32
    vectors.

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
    """The address of a second `Graph` with the same links but unquantized vectors, or 0.

    A query is repeated on that graph if the quantized vectors are too inaccurate to rank its neighbours.
    """
    k: int
    keep: int
    """The address of the filter, bool (n,), or 0."""

    ef: int
    ef_per_rank: float
    """The growth of the candidate list per row that the filter rejects. With 0, the list does not adapt to the filter.

    If the k-th passing row has rank r in the list, the list needs `ef + ef_per_rank * (r - k)` entries.
    """
    usual_rank: int
    """The position in the candidate list by which a filtered search expects to have k rows that pass the filter.

    If the k-th such row comes later, the list grows twice as fast. The passing rows may then all be at the list's far
    end, where recall is low.
    """
    first_ef: int
    ef_max: int
    slack: float
    """The share by which a row may be farther away than the k-th best and still have its links followed (0: off)."""

    scanned: int
    listed: int
    """The address of the row numbers that a scan reads, int64 (`scanned`,).

    If it is 0, the scan goes through all rows and applies the filter mask `keep`.
    """
    norm_max: float
    """For a scan by IP or COSINE, an upper bound on the norms of the encoded vectors."""


class Insertion(Struct):
    """Rows to insert, which the threads of a build take `chunk` at a time."""

    taken: int
    """The shared counter with which build threads claim rows: the number of rows claimed so far.

    It must be the first field, since threads increment it at the struct's own address.
    """
    chunk: int
    graph: int
    rows: int
    """The address of the row numbers to process, int64 (`count`,)."""
    count: int
    ef: int
    """HNSW's efConstruction: the candidate list size of the search that finds a new row's neighbours.

    The value 0 means: insert nothing, and prune the existing links of the rows (for a Vamana graph).
    """
    levels: int
    """The address of int32 (n,): the number of each row's levels."""
    locks: int
    """The address of the spin locks: one byte for each row of the graph."""
    paths: int
    """The address of an output array for each row's nearest row on each upper HNSW level, or 0.

    The array is int32 (`count`, PATH_LEVELS). If it is given, the build threads only fill it, and insert no row.
    """
    base: int
    """The address of an older `Graph` whose links are copied instead of inserting rows, or 0.

    If it is set, `rows` and `levels` refer to the older graph.
    """
    new_rows: int
    """The address of an int64 array that maps the row numbers of the older graph `base` to those of the new graph.

    A removed row maps to -1. The field is used only if `base` is set.
    """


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
    """The address of the quantized query, as one int8 per dimension."""
    wide: int
    """The address of the quantized query, with each signed 8-bit value widened to int16."""
    bias: int
    scale: float
    constant: float
    """The part of a query-to-row distance that is the same for all rows.

    On 8-bit quantized vectors, distance = `constant` + `scale` * (row · query) + a part that depends only on the row.
    Here, row and query are signed codes.
    """
    unit: float
    """The query's quantization step for IP and COSINE: the code c stands for the value c * `unit`."""
    rotated: int
    """The address of the buffer in which the query is rotated, so that it can be compared with two-bit codes.

    The buffer has room for two padded float32 vectors.
    """
    weight: float
    """A per-query coefficient of the distance estimate for two-bit quantized rows.

    Each row stores its inner product with the mean vector. The estimate includes `weight` times that product.
    """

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
