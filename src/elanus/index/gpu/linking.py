"""Links an HNSW graph from SQ8 codes, with matrix products instead of walks.

An insertion into HNSW looks for the nearest of the rows that were inserted before. That does not depend on the graph,
so all rows can do it at once, by brute force. The links are then chosen by the usual heuristic, and chosen again once
the reverse links are added.

Rows are numbered in the order of their insertion, so each level is a prefix. The distance of rows a and b is
terms[a] + terms[b] - 2 (a · b), in int32. A *key* packs a distance and a row into an int64, so that keys sort by
distance, and then by row.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from elanus.base.limits import KIB, MIB
from elanus.index.gpu.job import LinkTask

BINS: Final = 2048
"""Row j competes only within bin j % BINS, which loses about candidates / (2 BINS) of the farther candidates."""
ALIGNMENT: Final = 128
"""The rows of a batch and the dimensions are multiples of this."""
BATCH_ROWS_MAX: Final = 32768
CPU_BATCH_ROWS: Final = 1024
BATCH_ROW_BYTES: Final = 192 * KIB
"""The device memory for each row of a batch: its bins, and which of its candidates cover which."""
GRAM_SHARE: Final = 1 / 4
"""The share of a batch's memory in which its candidates are multiplied with each other."""
UPLOAD_BYTES: Final = 32 * MIB
PRODUCT_COLUMNS: Final = 4 * BINS
NO_DISTANCE: Final = 2**31 - 1
NO_KEY: Final = 2**63 - 1
ROW_MASK: Final = 2**32 - 1
SELECTIONS_MAX: Final = 4
CHOSEN_SHARE_MIN: Final = 0.125
"""As in `native.build`: the heuristic starts again among the rest while it has filled at most this share of slots."""
MEASURED_SHAPE: Final = (131072, 768)
MEASURED_ROWS: Final = 4096
"""The speed is that of the search for so many last rows of a matrix of that shape."""

type FindBins = Callable[[Tensor, Tensor, int, int, int], tuple[Tensor, Tensor]]


class _Rows(NamedTuple):
    """The signed `codes` and the int32 `terms`, both padded with zeros to whole bins."""

    codes: Tensor
    terms: Tensor


def link_graph(task: LinkTask, device: torch.device) -> Iterator[float]:
    """Fill `task.slots`, and yield the share that is done, below 1, after each batch."""
    order, offsets = torch.tensor(task.order, device=device), torch.tensor(task.offsets, device=device)
    rows = _upload(task, order)
    slots = torch.full((len(task.slots),), -1, dtype=torch.int32, device=device)
    numbers = torch.cat((order, order.new_full((1,), -1))).int()
    for level, count in enumerate(task.level_counts):
        width = task.degree if level else 2 * task.degree
        columns = torch.arange(width, device=device) + (level + 1 if level else 0) * task.degree
        forward = torch.empty((count, width), dtype=torch.int64, device=device)
        step = _fit_batch(device, forward.numel())
        for start in range(0, count, step):
            stop = min(start + step, count)
            keys = _find_earlier_rows(rows, start, stop, task.candidates)
            forward[start:stop] = _select(rows, keys, width, fills=False)
            yield 0.9 if level else 0.8 * (stop / count) ** 2
        for start in range(0, count, step):
            stop = min(start + step, count)
            keys = torch.cat((forward[start:stop], _reverse(forward, start, stop)), 1).sort().values
            keys = _select(rows, keys, width, fills=True)
            slots[offsets[start:stop, None] + columns] = numbers[torch.where(keys == NO_KEY, -1, keys & ROW_MASK)]
            yield 0.9 if level else 0.8 + 0.1 * stop / count
    torch.from_numpy(task.slots).copy_(slots)


def measure_speed(device: torch.device) -> float:
    """Return the int8 multiplications that the search for earlier rows does in a second."""
    row_count, dimension = MEASURED_SHAPE
    codes = torch.randint(-128, 128, MEASURED_SHAPE, dtype=torch.int8, device=device)
    rows = _Rows(codes, torch.zeros(row_count, dtype=torch.int32, device=device))
    seconds = []
    for _ in range(3):  # The first round compiles the kernel.
        start_s = time.perf_counter()
        _choose_bin_search(device)(*rows, row_count - MEASURED_ROWS, row_count, BINS)[0][0, 0].item()
        seconds.append(time.perf_counter() - start_s)
    return MEASURED_ROWS * row_count * dimension / min(seconds)


def _fit_batch(device: torch.device, link_count: int) -> int:
    """Return the rows of a batch that fits into the device's free memory, beside a scan of all links."""
    if device.type == "cpu":
        return CPU_BATCH_ROWS
    cached_bytes = torch.cuda.memory_reserved() - torch.cuda.memory_allocated()
    free_bytes = torch.cuda.mem_get_info()[0] + cached_bytes - 2 * link_count * torch.int64.itemsize
    return int(min(BATCH_ROWS_MAX, ALIGNMENT * max(1, free_bytes // BATCH_ROW_BYTES // ALIGNMENT)))


def _upload(task: LinkTask, order: Tensor) -> _Rows:
    """Return the rows of `order`. The device reorders them, which is faster."""
    device, count, dimension = order.device, len(order), task.codes.shape[1]
    padded_count = count + -count % BINS
    codes = torch.zeros((padded_count + 1, dimension + -dimension % ALIGNMENT), dtype=torch.int8, device=device)
    places = torch.full((len(task.codes),), padded_count, device=device)  # The last row takes those without links.
    places[order] = torch.arange(count, device=device)
    step = max(1, UPLOAD_BYTES // dimension)
    for block, targets in zip(torch.from_numpy(task.codes).split(step), places.split(step), strict=True):
        codes[targets, :dimension] = (block.to(device) ^ 128).view(torch.int8)
    terms = torch.tensor(np.pad(task.terms, (0, padded_count - count)), device=device)
    return _Rows(codes[:padded_count], terms.round().int())


def _find_earlier_rows(rows: _Rows, start: int, stop: int, count: int) -> Tensor:
    """Return, for each row of [start, stop), the ascending keys of its `count` nearest rows among those before it."""
    partial, others = _choose_bin_search(rows.codes.device)(*rows, start, stop + -stop % ALIGNMENT, BINS)
    partial, bins = partial[: stop - start].topk(min(count, stop), largest=False, sorted=False)
    distances = (partial + rows.terms[start:stop, None]).long()
    return torch.where(partial == NO_DISTANCE, NO_KEY, distances << 32 | others.gather(1, bins)).sort().values


def _choose_bin_search(device: torch.device) -> FindBins:
    """Return the Triton kernel for a GPU, unless it is older than Ampere. PyTorch brings Triton only there."""
    search: FindBins = find_best_of_bins
    if device.type == "cuda" and torch.cuda.get_device_capability() >= (8, 0):
        search = import_module("elanus.index.gpu.nearest").find_best_of_bins
    return search


def find_best_of_bins(codes: Tensor, terms: Tensor, start: int, stop: int, bins: int) -> tuple[Tensor, Tensor]:
    """Return the least terms[b] - 2 (a · b) of each bin for the rows a of [start, stop), and its row b < a."""
    device, end = codes.device, stop + -stop % bins
    best = torch.full((stop - start, bins), NO_DISTANCE, dtype=torch.int32, device=device)
    rows = torch.zeros((stop - start, bins), dtype=torch.int64, device=device)
    for first in range(0, end, PRODUCT_COLUMNS):
        last = min(first + PRODUCT_COLUMNS, end)
        products = _multiply(codes[start:stop], codes[first:last])
        partial = torch.add(terms[first:last], products, alpha=-2, out=products)
        is_later = torch.arange(first, last, device=device) >= torch.arange(start, stop, device=device)[:, None]
        least, turns = partial.masked_fill_(is_later, NO_DISTANCE).view(len(best), -1, bins).min(1)
        rows = torch.where(least < best, first + turns * bins + torch.arange(bins, device=device), rows)
        best = torch.minimum(best, least)
    return best, rows


def _multiply(left: Tensor, right: Tensor) -> Tensor:
    return torch._int_mm(left, right.T) if left.is_cuda else (left.float() @ right.float().T).int()


def _select(rows: _Rows, keys: Tensor, width: int, *, fills: bool) -> Tensor:
    """Choose up to `width` of each row's ascending `keys` by HNSW's heuristic. With `fills`, the nearest others follow.

    Returns ascending keys (len(keys), width).
    """
    keys = torch.nn.functional.pad(keys, (0, max(width - keys.shape[1], -keys.shape[1] % 16)), value=NO_KEY)
    is_valid = keys != NO_KEY
    covers = _find_covers(rows, keys)
    every = torch.arange(len(keys), device=keys.device)
    is_chosen = torch.zeros_like(is_valid)
    is_open = is_valid.clone()
    rounds = torch.ones_like(every)
    for count in range(width):
        if count <= CHOSEN_SHARE_MIN * width:  # One central vector may have covered nearly all candidates.
            again = ~is_open.any(1) & (rounds < SELECTIONS_MAX)
            is_open |= again[:, None] & is_valid & ~is_chosen
            rounds += again
        has_next, following = is_open.max(1)
        is_chosen[every, following] |= has_next
        is_open &= ~(covers[every, following] | is_chosen)
    rest = is_valid & ~is_chosen
    wanted = torch.where((is_valid.sum(1) <= width) | fills, width, 0) - is_chosen.sum(1)
    is_chosen |= rest & (rest.cumsum(1) <= wanted[:, None])
    return torch.where(is_chosen, keys, NO_KEY).sort().values[:, :width]


def _find_covers(rows: _Rows, keys: Tensor) -> Tensor:
    """Return, at [r, j, i], whether row r's candidate i is nearer to its candidate j than to r."""
    row_count, count = keys.shape
    covers = torch.empty((row_count, count, count), dtype=torch.bool, device=keys.device)
    others = torch.where(keys != NO_KEY, keys & ROW_MASK, 0)
    terms = rows.terms[others]
    own, limits = terms.float()[:, :, None], ((keys >> 32) - terms).float()[:, None, :]
    step = max(1, int(GRAM_SHARE * BATCH_ROW_BYTES * row_count) // (count * (3 * rows.codes.shape[1] + 4 * count)))
    for start in range(0, row_count, step):
        part = slice(start, start + step)
        near = rows.codes.view(torch.int64)[others[part]].view(torch.int8)  # Wide elements are gathered faster.
        if keys.is_cuda:
            near = near.half()
            products = torch.bmm(near, near.mT, out_dtype=torch.float32)
        else:
            near = near.float()
            products = torch.bmm(near, near.mT)
        torch.add(own[part], products, alpha=-2, out=products)
        torch.lt(products, limits[part], out=covers[part])
    return covers


def _reverse(forward: Tensor, start: int, stop: int) -> Tensor:
    """Return, for each row of [start, stop), the keys of the nearest rows that link to it: two for each slot."""
    width, later = forward.shape[1], forward[start:]  # A row links only to earlier ones.
    targets = later & ROW_MASK
    sources, places = ((targets >= start) & (targets < stop)).nonzero(as_tuple=True)
    targets = targets[sources, places]
    turned, order = (later[sources, places] - targets + (sources + start)).sort()
    targets, order = targets[order].sort(stable=True)
    turned = torch.cat((turned[order], forward.new_full((1,), NO_KEY)))
    bounds = torch.searchsorted(targets, torch.arange(start, stop + 1, device=forward.device))
    positions = bounds[:-1, None] + torch.arange(2 * width, device=forward.device)
    return turned[torch.where(positions < bounds[1:, None], positions, -1)]
