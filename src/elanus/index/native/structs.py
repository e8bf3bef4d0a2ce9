"""The structs and constants that Python shares with the graph kernel."""

from __future__ import annotations

from typing import Final

from elanus.base.native.language import Cast, Struct

BYTES, FLOAT32, FLOAT16, BFLOAT16, INT8, TWO_BITS = range(6)
"""The encodings of a row. `BYTES` are uniform SQ8 codes, `TWO_BITS` those of `two_bits`, and the others values."""
L2, IP, COSINE = range(3)
LINE_BYTES: Final = 64
PATH_LEVELS: Final = 3
PADDED_DIMENSIONS: Final = 64
"""Two-bit codes pad the dimension to a multiple of this."""
ROTATION_ROUNDS: Final = 3
FACTOR, CENTRE_PRODUCT, SQUARE = range(3)
ROW_TERM_BYTES: Final = 12
"""The float32 after a row's two-bit codes. With r = row - centre: the codes' scale, centre · r, and r · r."""


class Graph(Struct):
    """An HNSW graph in faiss's layout, with its vectors.

    A row's links are int32, padded with -1: 2 `degree` of them on level 0, then `degree` on each higher level.
    """

    links: int
    offsets: int
    """The address of int64 (n,): where each row's links start."""
    degree: int
    entry: int
    top_level: int
    row_count: int
    unlinked_count: int
    """The last rows of a growing column, which have no links or offsets yet. A walk scores all of them that pass."""
    dimension: int
    metric: int
    copies: int
    """The address of a bitmap of the rows that repeat an earlier row's vector, int64 (n // 64 + 1,), or 0.

    A walk skips them. They form an ascending chain from their original, through each row's first link on level 0.
    """

    rows: int
    """The address of the vectors that the walk reads. For COSINE they were normalized."""
    encoding: int
    row_bytes: int
    middle: float
    step: float
    """The code c stands for `middle` + (c - 128) `step`. Its signed form is c - 128."""
    basis: int
    """For `TWO_BITS`, the address of padded float32 vectors: the centre, then the signs of each round of the rotation.

    Of a row's b bytes of codes, byte i has the rotated dimensions i, b + i, 2 b + i and 3 b + i, from the lowest bits.
    """
    norm_max: float
    """The default for `Request.norm_max`."""
    terms: int
    """During a build, the address of float32 (n,): each row's own part of its distances. 0 if rows have none."""
    vamana_degree: int
    """During the build of a Vamana graph, the links that pruning leaves a row. Its other slots postpone that."""

    exact: int
    """The address of the vectors that give the scores."""
    exact_encoding: int
    exact_bytes: int
    zeros: int
    """If the `exact` vectors have yet to be normalized for COSINE, the address of a float32 zero vector. Else 0."""


class Request(Struct):
    """A search without its queries."""

    graph: int
    exact_graph: int
    """The same graph over its `exact` vectors, for queries that the codes cannot serve, or 0."""
    k: int
    keep: int
    """The address of the filter, bool (n,), or 0."""

    ef: int
    ef_per_rank: float
    """A walk needs a pool of `ef` + `ef_per_rank` (r - k) if its k-th passing row has rank r. 0: `ef` alone."""
    usual_rank: int
    """Beyond this rank the pool grows twice as fast: passing rows may all be at its far end, where recall is low."""
    first_ef: int
    ef_max: int
    slack: float
    """A walk goes on while an unexpanded row is within (1 + `slack`) times the k-th best distance. 0: it does not."""

    scanned: int
    listed: int
    """For a scan, the address of the passing rows, int64 (`scanned`,), or 0 to test all rows by `keep`."""
    norm_max: float
    """For a scan by IP or COSINE, an upper bound on the norms of the encoded vectors."""


class Insertion(Struct):
    """Rows to insert, which the threads of a build take `chunk` at a time."""

    taken: int
    """How many rows were taken. It comes first, so that the struct's address is its address."""
    chunk: int
    graph: int
    rows: int
    """The address of int64 (`count`,)."""
    count: int
    ef: int
    """0 to prune the links of a Vamana graph's rows instead."""
    levels: int
    """The address of int32 (n,): the number of each row's levels."""
    locks: int
    """The address of one byte for each row of the graph."""
    paths: int
    """0 to insert the rows. Otherwise they are only located, into this address of int32 (`count`, PATH_LEVELS)."""
    base: int
    """0, or the `Graph` from which links are copied instead. Then `rows` and `levels` are that graph's."""
    new_rows: int
    """With `base`, the address of int64: the new number of each of its rows, or -1."""


class Walk(Struct):
    """One thread's state, at the start of its scratch memory. All addresses point into that memory."""

    capacity: int
    """The size of the scratch memory in bytes, set by Python."""
    scored: int
    """The distances that the last call computed, including those of rescoring."""

    query: int
    """The address of the query as float32, normalized for COSINE."""
    floats: int
    narrow: int
    wide: int
    """`narrow` and `wide` hold the query's signed codes, as int8 and as int16."""
    bias: int
    scale: float
    constant: float
    """A row's distance is `constant` + `scale` (its signed codes · the query's) + its own term."""
    unit: float
    """The value of one step of the query's codes, for IP and COSINE."""
    rotated: int
    """For `TWO_BITS`, the address of two padded float32 vectors."""
    weight: float
    """For `TWO_BITS`, the multiple of a row's `CENTRE_PRODUCT` in its distance."""

    pool: int
    """The address of the best keys so far, int64 (`size`,), ascending."""
    size: int
    batch: int
    """The address of the rows to score next, int64, which are then replaced by their keys."""
    visited: int
    """The address of a bitmap of the rows that were scored."""
    spill: int
    """The address of the keys that did not fit into the pool, int64 (`spilled`,). Beyond `spill_max` they are lost."""
    spilled: int
    spill_max: int


as_graph: Final = Cast(Graph)
as_request: Final = Cast(Request)
as_insertion: Final = Cast(Insertion)
as_walk: Final = Cast(Walk)
