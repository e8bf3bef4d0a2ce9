"""The structs and constants that Python shares with the text kernel's searches of postings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np

from elanus.base.native.language import Cast, Struct

WINDOW: Final = 4096
"""The number of rows that are scored together. Their float32 sums fit the first-level cache."""
DEFERRED_SHARE: Final = 0.6
"""The most that a BM25 search's postponed terms may together add to a score, as a share of the k-th best score.

A postponed (*deferred*) term is scored only for the candidate rows that the other terms find. Only a frequent term,
which stores its frequency for every row, can be postponed.
"""
LIST_COUNT: Final = 4093
"""The number of append-only posting lists. A dimension's postings go to the list number dimension % LIST_COUNT.

The count is prime, so that evenly spaced dimensions use all lists.
"""
BLOCK: Final = 32
"""The number of postings in one block of such a list."""
POSTING: Final = np.dtype([("dimension", np.uint32), ("row", np.uint32), ("weight", np.float32)], align=True)
ENTRY: Final = np.dtype(
    [
        ("dimension", "<u4"),
        ("frequency", "<u4"),
        ("dense", "<i4"),
        ("packed_count", "<u4"),
        ("first_bit", "<i8"),
        ("position_bit", "<i8"),
        ("position_count", "<u4"),
        ("term_start", "<u4"),
        ("term_stop", "<u4"),
        ("gap_bits", "u1"),
        ("count_bits", "u1"),
        ("position_bits", "<u2"),
    ]
)
"""A stored entry of the term dictionary, which `index.inverted_index.text_format.TermEntry` describes."""


class Entry(Struct):
    """An `ENTRY`, with the fields that the kernel reads."""

    dense: int
    packed_count: int
    first_bit: int
    position_bit: int
    gap_bits: int
    count_bits: int
    position_bits: int

    @classmethod
    def dtype(cls) -> np.dtype[np.void]:  # type: ignore[override]
        return ENTRY


class Posting(Struct):
    """A `POSTING`."""

    dimension: int
    row: int
    weight: float

    @classmethod
    def dtype(cls) -> np.dtype[np.void]:  # type: ignore[override]
        return POSTING


class Term(Struct):
    """A query term's cursors in its decoded postings, and its part in a BM25 search."""

    added: int
    """The end of the postings that are in the float32 sums."""
    probed: int
    """The first posting that an exact score may still need."""
    stop: int
    frequencies: int
    """The address of the term's frequency in every row (uint8), or 0 unless it is a frequent term."""
    weight: float
    bound: float
    """The most that the term adds to a score."""
    is_deferred: int


class Search(Struct):
    """The state of one BM25 search."""

    terms: int
    """The address of `term_count` structs of the type `Term`."""
    term_count: int
    rows: int
    """The address of the rows of all terms' decoded postings (int32)."""
    counts: int
    """The address of their frequencies (int32)."""
    lengths: int
    """The address of each row's token count (float32)."""
    sums: int
    """The address of the current window's scores (float32)."""
    flags: int
    """The address of a byte for each row of the window, which is 1 if its sum exceeds the threshold."""
    gain: float
    base: float
    slope: float


ENTRY_BYTES: Final = ENTRY.itemsize
POSTING_BYTES: Final = POSTING.itemsize
TERM_BYTES: Final = Term.dtype().itemsize
SEARCH_BYTES: Final = Search.dtype().itemsize
as_entry: Final = Cast(Entry)
as_posting: Final = Cast(Posting)
as_term: Final = Cast(Term)
as_search: Final = Cast(Search)
uint16s: Final[Cast[Any]] = Cast(np.uint16)
uint32s: Final[Cast[Any]] = Cast(np.uint32)
float64s: Final[Cast[Any]] = Cast(np.float64)
widen: Final[Callable[[Any], Any]] = np.int64
"""In compiled code, `int` keeps a value's width and leaves it unsigned."""
to_float32: Final[Callable[[Any], Any]] = np.float32
to_float64: Final[Callable[[Any], Any]] = np.float64
