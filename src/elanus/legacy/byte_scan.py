"""Scores one query against the SQ8 codes of all rows: inner products, or squared distances in quantization steps."""

from __future__ import annotations

from typing import Final

import numpy as np

from elanus.base.array_types import Floats32, Uints8
from elanus.base.jit import kernel

BLOCK_CODES: Final = 1 << 18
"""Codes that the NumPy fallback converts to float32 at a time."""


def scan_codes_numpy(codes: Uints8, query: Floats32, is_distance: bool) -> Floats32:
    """NumPy fallback of `scan_codes`, converting one block at a time to floats."""
    out = np.empty(len(codes), np.float32)
    step = max(1, BLOCK_CODES // max(1, codes.shape[1]))
    for start in range(0, len(codes), step):
        block = codes[start : start + step].astype(np.float32)
        if is_distance:
            block -= query
            out[start : start + step] = np.einsum("ij,ij->i", block, block)
        else:
            out[start : start + step] = block @ query
    return out


@kernel(scan_codes_numpy)
def scan_codes(codes: Uints8, query: Floats32, is_distance: bool) -> Floats32:
    """Return one score per row of `codes` (n, dim) for `query` (dim,)."""
    out = np.empty(len(codes), np.float32)
    for row in range(len(codes)):
        total = np.float32(0)
        if is_distance:
            for position in range(len(query)):
                difference = query[position] - np.float32(codes[row, position])
                total += difference * difference
        else:
            for position in range(len(query)):
                total += query[position] * np.float32(codes[row, position])
        out[row] = total
    return out
