"""`linking.find_best_of_bins` as one Triton kernel, which never writes the products to memory."""

from __future__ import annotations

from typing import Final

import torch
import triton
import triton.language as tl
from torch import Tensor

TILE: Final = 128
WIDTH: Final = 64
"""The rows and the bins of one program: the fastest of six shapes on an H200."""


def _best_of_bins(  # type: ignore[no-untyped-def]  # Triton would compile other annotations.
    codes,
    terms,
    best_out,
    rows_out,
    start,
    DIM: tl.constexpr,
    BINS: tl.constexpr,
    TILE: tl.constexpr,
    WIDTH: tl.constexpr,
) -> None:
    bins = tl.program_id(0) * WIDTH + tl.arange(0, WIDTH)
    first = start + tl.program_id(1) * TILE
    own = first + tl.arange(0, TILE)
    depth = tl.arange(0, 128)
    best = tl.full((TILE, WIDTH), 2**31 - 1, tl.int32)
    turns = tl.zeros((TILE, WIDTH), tl.int32)
    left = codes + own[:, None].to(tl.int64) * DIM + depth[None, :]
    for base in range(0, first + TILE, BINS):
        others = base + bins
        right = codes + others[None, :].to(tl.int64) * DIM + depth[:, None]
        products = tl.zeros((TILE, WIDTH), tl.int32)
        for at in range(0, DIM, 128):
            products = tl.dot(tl.load(left + at), tl.load(right + at), products, out_dtype=tl.int32)
        partial = tl.load(terms + others)[None, :] - 2 * products
        is_better = (partial < best) & (others[None, :] < own[:, None])
        best = tl.where(is_better, partial, best)
        turns = tl.where(is_better, base, turns)
    cells = (own - start)[:, None] * BINS + bins[None, :]
    tl.store(best_out + cells, best)
    tl.store(rows_out + cells, turns + bins[None, :])


_KERNEL: Final = triton.jit(_best_of_bins, do_not_specialize=["start"])


def find_best_of_bins(codes: Tensor, terms: Tensor, start: int, stop: int, bins: int) -> tuple[Tensor, Tensor]:
    """`start` and `stop` must be multiples of `TILE`."""
    best = torch.empty((stop - start, bins), dtype=torch.int32, device=codes.device)
    rows = torch.empty_like(best)
    grid = bins // WIDTH, (stop - start) // TILE
    _KERNEL[grid](codes, terms, best, rows, start, codes.shape[1], bins, TILE, WIDTH, num_warps=4, num_stages=3)
    return best, rows
