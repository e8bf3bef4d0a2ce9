"""The operations that the graph kernel cannot express in Python. `simd` generates them for each instruction set."""

from __future__ import annotations

from elanus.base.native.language import primitive


@primitive
def byte_dot(row: int, narrow: int, wide: int, dimension: int, bias: int, ahead: int) -> int:
    """Return the inner product of the signed SQ8 codes of the row at the address `row` with a query's codes.

    `narrow` and `wide` are the addresses of the query's codes as int8 and as int16, and `bias` is 128 times their sum.
    The row at the address `ahead` is prefetched along the way.
    """
    raise NotImplementedError


@primitive
def two_bit_dot(row: int, narrow: int, wide: int, code_bytes: int) -> int:
    """Return the inner product of the two-bit codes (0 to 3) at the address `row` with a query's codes.

    `narrow` and `wide` are the addresses of the query's codes as int8 and as int16. `code_bytes` is a multiple of 16.
    """
    raise NotImplementedError


@primitive
def byte_square(row: int, dimension: int) -> int:
    """Return the sum of the squared signed SQ8 codes of the row at the address `row`."""
    raise NotImplementedError


@primitive
def copy_codes(row: int, narrow: int, wide: int, dimension: int) -> int:
    """Copy a row's signed SQ8 codes to the addresses `narrow` (as int8) and `wide` (as int16); return their sum."""
    raise NotImplementedError


@primitive
def float_score(row: int, encoding: int, query: int, dimension: int, is_distance: int) -> float:
    """Return the inner product or the squared distance of a row and a float32 query, summed as float32."""
    raise NotImplementedError


@primitive
def insert_key(pool: int, size: int, key: int) -> int:
    """Insert `key` into the sorted array of `size` int64 values at the address `pool`, and return its position.

    The eight values before the array must be the least int64, and the eight from index `size` on are overwritten.
    """
    raise NotImplementedError


@primitive
def float_bits(value: float) -> int:
    """Return the bits of a value, rounded to float32, as a signed integer."""
    raise NotImplementedError


@primitive
def bits_float(bits: int) -> float:
    """Return the float32 with these bits."""
    raise NotImplementedError


@primitive
def square_root(value: float) -> float:
    """Return the square root. `math.sqrt` would call the C library."""
    raise NotImplementedError


@primitive
def load_link(address: int) -> int:
    """Return the uint32 at `address`, which need not be aligned."""
    raise NotImplementedError


@primitive
def prefetch(address: int) -> None:
    """Start loading a cache line."""
    raise NotImplementedError


@primitive
def fetch_add(address: int, amount: int) -> int:
    """Add to an int64 atomically, and return its previous value."""
    raise NotImplementedError


@primitive
def swap_byte(address: int, value: int) -> int:
    """Replace a byte atomically, as a memory barrier, and return its previous value."""
    raise NotImplementedError


@primitive
def estimate_max_sim(table: int, factors: int, signs: int, width: int, terms: int, count: int) -> float:
    """Sum the best estimate of each query vector over `count` > 0 codes of `width` bytes; see `index.sign_codes`."""
    raise NotImplementedError
