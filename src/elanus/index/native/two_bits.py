"""The graph kernel's two-bit codes: the encoding of rows, and the rotation that queries share with them.

A row's difference from the centre is rotated, which makes its values about normally distributed whatever the data, and
each is rounded to one of four levels. A factor makes the estimated inner product exact along the row itself (Gao and
Long 2024, "RaBitQ"), so near neighbours have the smallest errors. `structs.Graph.basis` has the layout.
"""

from __future__ import annotations

from typing import Final

from elanus.base.native.language import Array, data_of, entry, float32s, inline, int32, uint8s
from elanus.index.native.primitives import float_score, square_root
from elanus.index.native.structs import (
    CENTRE_PRODUCT,
    FACTOR,
    FLOAT32,
    ROTATION_ROUNDS,
    ROW_TERM_BYTES,
    SQUARE,
    Graph,
    as_graph,
)

LEVEL_STEP: Final = 0.996
"""The best spacing of four equidistant quantization levels for a normal distribution, in standard deviations."""
MIDDLE_CODE: Final = 1.5
"""The midpoint of the codes 0 to 3, which stands for the value zero."""
CENTRED_MAX: Final = 1e30
"""The largest magnitude of a vector's component after centring. Larger components are clamped to it."""


@inline
def code_bytes_of(graph: Graph) -> int:
    """Return the bytes of one row's two-bit codes, which is a quarter of the padded dimension."""
    return graph.row_bytes - ROW_TERM_BYTES


def _add_pairs(source: int, target: int, half: int) -> None:
    """Run one stage of a Walsh-Hadamard transform over 2 * `half` float32, from the address `source` to `target`.

    All stages have the same access pattern in this form, so the loop vectorizes.
    """
    values, sums, differences = float32s(source), float32s(target), float32s(target + 4 * half)
    for at in range(half):
        first, second = values[2 * at], values[2 * at + 1]
        sums[at], differences[at] = first + second, first - second


def rotate_residual(graph: Graph, vector: int, weight: float, scratch: int) -> None:
    """Subtract `weight` times the mean row from the float32 `vector`, and write the rotated result to `scratch`.

    `vector` and `scratch` are addresses, and `scratch` has room for two padded vectors. Each round of the rotation
    flips random signs, and applies a Walsh-Hadamard transform to p values, where p is the largest power of two that
    fits into the padded dimension. The rounds alternate between the first p values and the last p.
    """
    padded, block = 4 * code_bytes_of(graph), 1
    while 2 * block <= padded:
        block *= 2
    values, given, centre = float32s(scratch), float32s(vector), float32s(graph.basis)
    for at in range(graph.dimension):
        values[at] = min(max(given[at] - weight * centre[at], -CENTRED_MAX), CENTRED_MAX)
    for at in range(graph.dimension, padded):
        values[at] = 0
    scale = 1 / square_root(block)
    for turn in range(ROTATION_ROUNDS):
        start = scratch + 4 * (padded - block) * (turn & 1)
        signs = float32s(graph.basis + 4 * padded * (turn + 1))
        for at in range(padded):
            values[at] *= signs[at]
        source, target, size = start, scratch + 4 * padded, 1
        while size < block:
            _add_pairs(source, target, block >> 1)
            source, target, size = target, source, 2 * size
        for at in range(block):
            float32s(start)[at] = float32s(source)[at] * scale


def _encode_row(graph: Graph, vector: int, address: int, scratch: int) -> None:
    code_bytes = code_bytes_of(graph)
    padded = 4 * code_bytes
    spare = scratch + 4 * padded
    rotated, levels, terms = float32s(scratch), float32s(spare), float32s(address + code_bytes)
    for at in range(graph.dimension):
        levels[at] = float32s(vector)[at] - float32s(graph.basis)[at]
    terms[CENTRE_PRODUCT] = float_score(spare, FLOAT32, graph.basis, graph.dimension, 0)
    rotate_residual(graph, vector, 1.0, scratch)
    square = float_score(scratch, FLOAT32, scratch, padded, 0)
    per_step = 1 / (LEVEL_STEP * square_root(square / padded)) if square > 0 else 0.0
    for at in range(padded):
        levels[at] = int32(min(max(rotated[at] * per_step + 2, 0.0), 3.0))
    for at in range(code_bytes):
        high = levels[at + 2 * code_bytes] + 4 * levels[at + 3 * code_bytes]
        uint8s(address)[at] = int32(levels[at] + 4 * levels[at + code_bytes] + 16 * high)
    for at in range(padded):
        levels[at] -= MIDDLE_CODE
    along = float_score(scratch, FLOAT32, spare, padded, 0)
    terms[FACTOR] = square / along if along > 0 else 0.0
    terms[SQUARE] = square


@entry
def encode_two_bits(described: Array, vectors: Array, scratch: Array) -> int:
    """Encode float32 `vectors` as two-bit codes, into the `rows` of the `Graph` struct in `described`.

    `scratch` must have room for two padded vectors.
    """
    graph = as_graph(data_of(described))
    for row in range(graph.row_count):
        vector = data_of(vectors) + 4 * row * graph.dimension
        _encode_row(graph, vector, graph.rows + row * graph.row_bytes, data_of(scratch))
    return 0
