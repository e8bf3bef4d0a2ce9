"""Queries, distances and keys of the graph kernel.

A *distance* is smaller for better rows under every metric. On codes it is an estimate in the units of the codes. A
*key* packs a distance, a row and a flag into one int64, so that keys sort by distance and then by row.
"""

from __future__ import annotations

import math
from typing import Final

from elanus.base.native.language import float32s, inline, int8s, int16s, int32, int32s, int64s, uint8s
from elanus.index.native.primitives import (
    bits_float,
    byte_dot,
    byte_square,
    copy_codes,
    float_bits,
    float_score,
    prefetch,
    square_root,
    two_bit_dot,
)
from elanus.index.native.structs import (
    BFLOAT16,
    BYTES,
    CENTRE_PRODUCT,
    COSINE,
    FACTOR,
    FLOAT32,
    L2,
    LINE_BYTES,
    SQUARE,
    TWO_BITS,
    Graph,
    Walk,
)
from elanus.index.native.two_bits import CENTRED_MAX, MIDDLE_CODE, code_bytes_of, rotate_residual

EXPANDED: Final = 1
"""The flag bit, in an int64 that packs a distance and a row (`key_of`), that says the row's links were followed."""
ROWS_AHEAD: Final = 3
"""The number of rows by which prefetching runs ahead of the row that is being scored."""
CODE_MAX: Final = 127.0
"""The largest magnitude to which a query's values are scaled before they are rounded to signed 8-bit codes."""
SAFE_SQUARE_MIN: Final = 1e-30
"""The smallest squared norm that is trusted as a float32 sum. A smaller one is summed again in float64."""
SAFE_SQUARE_MAX: Final = 1e30
"""The largest squared norm that is trusted as a float32 sum. A larger one is summed again in float64."""
_MAGNITUDE: Final = 0x7FFFFFFF


@inline
def key_of(distance: float, row: int) -> int:
    """Pack a distance and a row into an int64 key that sorts by distance, and then by row.

    The bits of negative floats ascend with their magnitude, so they are inverted.
    """
    bits = float_bits(distance + 0.0)  # turns -0.0 into 0.0
    return (bits ^ (bits >> 31 & _MAGNITUDE)) << 32 | row << 1


@inline
def distance_of(key: int) -> float:
    """Return the distance that is packed into an int64 key."""
    bits = key >> 32
    return bits_float(bits ^ (bits >> 31 & _MAGNITUDE))


@inline
def row_of(key: int) -> int:
    """Return the row that is packed into an int64 key."""
    return key >> 1 & _MAGNITUDE


@inline
def prefetch_bytes(address: int, size: int) -> None:
    """Start loading all cache lines of a range."""
    line = address & -LINE_BYTES
    while line < address + size:
        prefetch(line)
        line += LINE_BYTES


def _normalize(graph: Graph, walk: Walk) -> None:
    """Replace `walk.query` by a copy with norm 1. A zero vector stays zero."""
    dimension, source, unit = graph.dimension, float32s(walk.query), float32s(walk.floats + 4 * graph.dimension)
    square = float_score(walk.query, FLOAT32, walk.query, dimension, 0)
    if not SAFE_SQUARE_MIN < square < SAFE_SQUARE_MAX:
        square = 0.0
        for at in range(dimension):
            value = source[at] * 1.0
            square += value * value
    factor = 1 / square_root(square) if square > 0 else 0.0
    for at in range(dimension):
        unit[at] = source[at] * factor
    walk.query = walk.floats + 4 * dimension


def _quantize(graph: Graph, walk: Walk) -> None:
    """Quantize `walk.query` to signed 8-bit codes, for comparison with rows of SQ8 codes.

    An inner product ranks the rows in the same order whatever the query's norm, so the query is scaled to the codes'
    full range. For L2, the query's codes use the rows' quantization step, or a coarser step if the query lies outside
    the rows' range.
    """
    dimension, is_distance = graph.dimension, graph.metric == L2
    query, centred = float32s(walk.query), float32s(walk.floats)
    middle, factor = (graph.middle, 1 / graph.step) if is_distance else (0.0, 1.0)
    for at in range(dimension):
        centred[at] = min(max((query[at] - middle) * factor, -CENTRED_MAX), CENTRED_MAX)
    unit = _largest_magnitude(walk.floats, dimension) / CODE_MAX
    if unit == 0 or (is_distance and unit <= (CODE_MAX + 1.4) / CODE_MAX):
        unit = 1.0
    square = _round_query(walk, walk.floats, dimension, unit)
    walk.scale, walk.constant = (-2 * unit, unit * unit * square) if is_distance else (-1.0, 0.0)


@inline
def _largest_magnitude(vector: int, dimension: int) -> float:
    bits, largest = int32s(vector), 0
    for at in range(dimension):
        largest = max(largest, bits[at] & _MAGNITUDE)
    return bits_float(largest)


@inline
def _round_query(walk: Walk, vector: int, dimension: int, unit: float) -> int:
    """Round the float32 vector at the address `vector` to multiples of `unit`, and store them as the query's codes.

    Returns the sum of the squared codes.
    """
    values, narrow, wide, factor = float32s(vector), int8s(walk.narrow), int16s(walk.wide), 1 / unit
    total, square = 0, 0
    for at in range(dimension):
        code = min(int32(values[at] * factor + 128.5), 255) - 128
        narrow[at], wide[at] = code, code
        total += code
        square += code * code
    walk.bias, walk.unit = 128 * total, unit
    return square


def _quantize_rotated(graph: Graph, walk: Walk) -> None:
    """Rotate and quantize `walk.query`, so that it can be compared with two-bit quantized rows.

    The query's component along the mean vector is removed first, since quantization errors grow with the norm. That
    component is scored exactly, from each row's stored inner product with the mean vector.
    """
    is_distance, padded = graph.metric == L2, 4 * code_bytes_of(graph)
    product = float_score(graph.basis, FLOAT32, walk.query, graph.dimension, 0)
    along = product / float_score(graph.basis, FLOAT32, graph.basis, graph.dimension, 0)
    if not abs(along) < CENTRED_MAX:  # The centre is zero, or a sum has overflowed.
        along = 0.0
    walk.weight, walk.constant = -along, -product
    if is_distance:
        walk.weight, walk.constant = 2 - 2 * along, float_score(graph.basis, FLOAT32, walk.query, graph.dimension, 1)
    rotate_residual(graph, walk.query, along, walk.rotated)
    unit = _largest_magnitude(walk.rotated, padded) / CODE_MAX
    _round_query(walk, walk.rotated, padded, unit if unit else 1.0)
    walk.scale = -2 * unit if is_distance else -unit


@inline
def _two_bit_distance(graph: Graph, walk: Walk, row: int) -> float:
    """Estimate a row's distance from the query by its two-bit codes, on the scale of exact scores."""
    address, code_bytes = graph.rows + row * graph.row_bytes, code_bytes_of(graph)
    terms = float32s(address + code_bytes)
    product = two_bit_dot(address, walk.narrow, walk.wide, code_bytes) - MIDDLE_CODE / 128 * walk.bias
    row_term = walk.weight * terms[CENTRE_PRODUCT]
    if graph.metric == L2:
        row_term += terms[SQUARE]
    return float(walk.constant + row_term + walk.scale * terms[FACTOR] * product)


def set_query(graph: Graph, walk: Walk, query: int) -> None:
    """Set `walk.query` to the float32 vector at the address `query`, and normalize and quantize it as needed."""
    walk.query = query
    if graph.metric == COSINE:
        _normalize(graph, walk)
    if graph.encoding == BYTES:
        _quantize(graph, walk)
    elif graph.encoding == TWO_BITS:
        _quantize_rotated(graph, walk)


def set_row_as_query(graph: Graph, walk: Walk, row: int) -> None:
    """Make a stored row the query of `walk` during a build, such that the distance between two rows is symmetric.

    The graph's rows must be SQ8 codes or float32.
    """
    if graph.encoding != BYTES:
        walk.query = graph.rows + row * graph.row_bytes
        walk.constant = float32s(graph.terms)[row] if graph.terms else 0.0
        return
    total = copy_codes(graph.rows + row * graph.row_bytes, walk.narrow, walk.wide, graph.dimension)
    walk.bias, walk.scale, walk.constant = 128 * total, -2.0, float32s(graph.terms)[row]


@inline
def _float_distance(graph: Graph, walk: Walk, row: int) -> float:
    address = graph.rows + row * graph.row_bytes
    score = float_score(address, graph.encoding, walk.query, graph.dimension, graph.metric == L2)
    if graph.zeros and graph.rows == graph.exact:  # A column's vectors are not normalized.
        score *= _inverse_norm(graph, address)
    if graph.terms:
        score -= walk.constant + float32s(graph.terms)[row]
    return score if graph.metric == L2 else -score


@inline
def distance_to(graph: Graph, walk: Walk, row: int) -> float:
    """Return the distance between two stored rows during a graph build.

    One is `row`. The other must have been selected by calling `set_row_as_query`.
    """
    if graph.encoding != BYTES:
        return _float_distance(graph, walk, row)
    address = graph.rows + row * graph.row_bytes
    product = byte_dot(address, walk.narrow, walk.wide, graph.dimension, walk.bias, address)
    return float(walk.constant + walk.scale * product + float32s(graph.terms)[row])


def _decoded_score(graph: Graph, walk: Walk, address: int) -> float:
    """Decode the SQ8 codes at `address`, and return that row's inner product or squared L2 distance with the query."""
    codes, query, score = uint8s(address), float32s(walk.query), 0.0
    for at in range(graph.dimension):
        value = graph.middle + (int32(codes[at]) - 128) * graph.step
        score += (value - query[at]) * (value - query[at]) if graph.metric == L2 else value * query[at]
    return score


def _inverse_norm(graph: Graph, address: int) -> float:
    """Return 1 / norm of the unquantized vector at `address`, or 0 for a zero vector."""
    square = float_score(address, graph.exact_encoding, graph.zeros, graph.dimension, 1)
    is_bfloat = graph.exact_encoding == BFLOAT16
    if (is_bfloat or graph.exact_encoding == FLOAT32) and not SAFE_SQUARE_MIN < square < SAFE_SQUARE_MAX:
        square = 0.0
        for at in range(graph.dimension):
            value = bits_float(int(int16s(address)[at]) << 16 if is_bfloat else int(int32s(address)[at]))
            square += value * value
    return 1 / square_root(square) if square > 0 else 0.0


def exact_distance_to(graph: Graph, walk: Walk, row: int) -> float:
    """Return a row's reported score for the query, negated unless the metric is L2. An overflow gives infinity."""
    if graph.exact_encoding == TWO_BITS:
        distance = _two_bit_distance(graph, walk, row)
        return math.inf if math.isnan(distance) else distance
    address = graph.exact + row * graph.exact_bytes
    if graph.exact_encoding == BYTES:
        score = _decoded_score(graph, walk, address)
    else:
        score = float_score(address, graph.exact_encoding, walk.query, graph.dimension, graph.metric == L2)
    if math.isnan(score):
        return math.inf
    if graph.zeros:
        score *= _inverse_norm(graph, address)
    if graph.metric == COSINE:
        score = min(max(score, -1.0), 1.0)
    return score if graph.metric == L2 else -score


def _square_of(graph: Graph, walk: Walk, row: int) -> float:
    """Return a row's squared norm, computed from the codes or vectors that the graph search reads (`graph.rows`)."""
    address = graph.rows + row * graph.row_bytes
    if graph.encoding == TWO_BITS:
        terms = float32s(address + code_bytes_of(graph))
        centre_square = float_score(graph.basis, FLOAT32, graph.basis, graph.dimension, 0)
        return float(centre_square + 2 * terms[CENTRE_PRODUCT] + terms[SQUARE])
    if graph.encoding != BYTES:
        for at in range(graph.dimension):
            float32s(walk.floats)[at] = 0
        return float_score(address, graph.encoding, walk.floats, graph.dimension, 1)
    codes, total = uint8s(address), 0
    for at in range(graph.dimension):
        total += int32(codes[at]) - 128
    square = graph.step * graph.step * byte_square(address, graph.dimension)
    return float(square + graph.middle * (2 * graph.step * total + graph.dimension * graph.middle))


def gap_of(graph: Graph, walk: Walk, key: int) -> float:
    """Return how far a row is from the query, as a non-negative number in which 0 means a perfect match.

    `key` packs the row's number and its distance. For L2, the result is that squared distance itself.

    An inner product has no best value, so the row is compared with a vector of the same norm that points in the query's
    direction. Normalized rows thus get the same result as under COSINE, and no row's norm affects another row's result.
    """
    distance = distance_of(key)
    if graph.metric == L2:
        return max(distance, 0.0)
    best = 1.0
    if graph.metric != COSINE:
        query_square = float_score(walk.query, FLOAT32, walk.query, graph.dimension, 0)
        best = square_root(query_square * max(_square_of(graph, walk, row_of(key)), 0.0))
    if graph.encoding == BYTES:
        best = (best / walk.unit - graph.middle * (walk.bias / 128)) / graph.step
    return max(best + distance, 0.0)


def score_batch(graph: Graph, walk: Walk, count: int) -> None:
    """Replace each of the first `count` rows of `walk.batch` by an int64 that packs its distance and its number.

    Rows are read at random, so scoring mostly waits for memory. Prefetching the first cache line of every row at once
    overlaps their TLB misses, and the rest of a row is prefetched while an earlier one is scored.
    """
    batch, rows, row_bytes, terms = int64s(walk.batch), graph.rows, graph.row_bytes, graph.terms
    walk.scored += count
    for at in range(count):
        prefetch(rows + batch[at] * row_bytes)
        if terms:
            prefetch(terms + 4 * batch[at])
    for at in range(min(count, ROWS_AHEAD)):
        prefetch_bytes(rows + batch[at] * row_bytes, row_bytes)
    if graph.encoding == TWO_BITS:
        for at in range(count):
            prefetch_bytes(rows + batch[min(at + ROWS_AHEAD, count - 1)] * row_bytes, row_bytes)
            batch[at] = key_of(_two_bit_distance(graph, walk, batch[at]), batch[at])
        return
    if graph.encoding != BYTES:
        for at in range(count):
            if at + ROWS_AHEAD < count:
                prefetch_bytes(rows + batch[at + ROWS_AHEAD] * row_bytes, row_bytes)
            batch[at] = key_of(_float_distance(graph, walk, batch[at]), batch[at])
        return
    narrow, wide, bias, scale, constant = walk.narrow, walk.wide, walk.bias, walk.scale, walk.constant
    needs_square = graph.metric == L2 and not terms
    for at in range(count):
        row, ahead = batch[at], rows + batch[min(at + ROWS_AHEAD, count - 1)] * row_bytes
        distance = constant + scale * byte_dot(rows + row * row_bytes, narrow, wide, row_bytes, bias, ahead)
        if terms:
            distance += float32s(terms)[row]
        elif needs_square:
            distance += byte_square(rows + row * row_bytes, row_bytes)
        batch[at] = key_of(distance, row)
