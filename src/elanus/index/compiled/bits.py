"""The binary IVF search kernel: each query scans the lists of its nearest centroids."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from elanus.base.array_types import Floats32, Ints32, Ints64, Uints8, Uints64
from elanus.base.jit import kernel, part
from elanus.index.compiled.heap import order, push


class BitLists(NamedTuple):
    """Binary vectors grouped by IVF list: list i owns [offsets[i], offsets[i + 1]) of `rows` and `vectors`.

    A vector is a row of uint64 words, or of uint8 if its size is not a multiple of eight bytes.
    """

    centroids: Uints64
    offsets: Ints64
    rows: Ints32
    vectors: Uints64


class BitSearchOptions(NamedTuple):
    """Search options: the top `k` rows of the `list_count` nearest lists, by JACCARD or else HAMMING.

    `keep` is a 0/1 row mask; empty means all rows.
    """

    k: int
    list_count: int
    is_jaccard: bool
    keep: Uints8


Nearest = tuple[Floats32, Ints32, Ints64]
"""The hits of a batch of queries: negated distances (q, k), rows (q, k), best first, and each query's hit count."""


def nearest_bits_numpy(lists: BitLists, queries: Uints64, options: BitSearchOptions) -> Nearest:
    """Search a binary IVF index for each query's top k rows. The NumPy fallback of `nearest_bits`."""
    scores = np.empty((len(queries), options.k), np.float32)
    rows = np.empty((len(queries), options.k), np.int32)
    counts = np.zeros(len(queries), np.int64)
    for position, query in enumerate(queries):
        nearest = np.argsort(-_closeness(lists.centroids, query, options.is_jaccard), kind="stable")
        spans = [
            slice(lists.offsets[list_number], lists.offsets[list_number + 1])
            for list_number in nearest[: options.list_count]
        ]
        member_rows = np.concatenate([lists.rows[span] for span in spans])
        members = np.concatenate([lists.vectors[span] for span in spans])
        if len(options.keep):
            passing = np.flatnonzero(options.keep[member_rows])
            member_rows = member_rows[passing]
            members = members[passing]
        closeness = _closeness(members, query, options.is_jaccard)
        best = np.lexsort((member_rows, -closeness))[: options.k]
        counts[position] = len(best)
        scores[position, : len(best)] = closeness[best]
        rows[position, : len(best)] = member_rows[best]
    return scores, rows, counts


def _closeness(vectors: Uints64, query: Uints64, is_jaccard: bool) -> Floats32:
    differing = np.bitwise_count(vectors ^ query).sum(axis=1, dtype=np.int64)
    if not is_jaccard:
        return np.asarray(-differing.astype(np.float32))
    either = np.bitwise_count(vectors | query).sum(axis=1, dtype=np.int64)
    return np.asarray(-(differing / np.maximum(either, 1)).astype(np.float32))


@part
def _bit_count(word: np.uint64) -> np.uint64:
    """Count the set bits. Compilers turn this pattern into one popcount instruction."""
    word = word - ((word >> np.uint64(1)) & np.uint64(0x5555555555555555))
    word = (word & np.uint64(0x3333333333333333)) + ((word >> np.uint64(2)) & np.uint64(0x3333333333333333))
    word = (word + (word >> np.uint64(4))) & np.uint64(0x0F0F0F0F0F0F0F0F)
    return (word * np.uint64(0x0101010101010101)) >> np.uint64(56)


@part
def _near(vector: Uints64, query: Uints64, is_jaccard: bool) -> float:
    """Return the negated distance between two vectors."""
    differing, either = np.uint64(0), np.uint64(0)
    for at in range(len(query)):
        differing += _bit_count(np.uint64(vector[at] ^ query[at]))
    if not is_jaccard:
        return -np.float32(differing)  # type: ignore[return-value]
    for at in range(len(query)):
        either += _bit_count(np.uint64(vector[at] | query[at]))
    return np.float32(-(np.float64(differing) / max(np.float64(either), 1.0)))  # type: ignore[return-value]


@kernel(nearest_bits_numpy)
def nearest_bits(lists: BitLists, queries: Uints64, options: BitSearchOptions) -> Nearest:
    """Search a binary IVF index: return each query's top k rows from the lists with the nearest centroids."""
    scores = np.empty((len(queries), options.k), np.float32)
    rows, counts = np.empty((len(queries), options.k), np.int32), np.zeros(len(queries), np.int64)
    list_scores, nearest = np.empty(options.list_count, np.float32), np.empty(options.list_count, np.int32)
    for position in range(len(queries)):
        query, list_count, count = queries[position], 0, 0
        for list_number in range(len(lists.centroids)):
            closeness = _near(lists.centroids[list_number], query, options.is_jaccard)
            list_count = push(list_scores, nearest, list_count, closeness, list_number)
        for list_number in nearest[:list_count]:
            for at in range(lists.offsets[list_number], lists.offsets[list_number + 1]):
                row = lists.rows[at]
                if len(options.keep) == 0 or options.keep[row]:
                    closeness = _near(lists.vectors[at], query, options.is_jaccard)
                    if count < options.k or closeness >= scores[position, 0]:
                        count = push(scores[position], rows[position], count, closeness, row)
        order(scores[position], rows[position], count)
        counts[position] = count
    return scores, rows, counts
