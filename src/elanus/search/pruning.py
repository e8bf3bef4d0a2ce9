"""Segment pruning: uses min/max statistics to skip sealed segments that a filter rules out, and likewise their blocks.

A segment is skipped only if no row within its bounds could match. Each leaf of the filter is considered separately: in
which segments may it be TRUE, and in which FALSE? A leaf that ranges cannot decide may be either in every segment, and
so may any leaf in a segment without a range for its field. The only operators above the leaves are AND and OR (see
`expr.binding.bound_tree`).

The bounds of a view's segments are stored as a few small columns, so pruning takes microseconds however many segments
there are. String bounds are truncated, so constants are truncated likewise, and strings that then compare equal may be
less or greater.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.lru import LruCache
from elanus.base.sorted_search import make_string_reader, search_sorted
from elanus.expr.binding.bound_tree import (
    Always,
    And,
    Between,
    ColumnCompare,
    Compare,
    Filter,
    InSet,
    IsNull,
    Leaf,
    Like,
    Not,
    Operand,
    OperandKind,
    Or,
    Tree,
)
from elanus.expr.operators.arrays import compare_values
from elanus.expr.operators.like import LikePattern, LikeShape
from elanus.expr.operators.sets import BoolSet, NumberSet, ValueSet
from elanus.model.columns import NUMPY_DTYPES, Mask
from elanus.model.segment import RANGE_CHARACTERS_MAX, SegmentEntry, ValueRange

_OPPOSITES: Final = {"==": "!=", "!=": "==", "<": ">=", ">=": "<", ">": "<=", "<=": ">"}
_LOOSE: Final = {"<": "<=", ">": ">="}
_BISECTED_BOUNDS_MAX: Final = 16
"""The most segments whose min/max strings are looked up in an IN list with `bisect`. For more, Arrow is faster."""
_TEXTS_MAX: Final = 4096
"""The most strings of an IN list that pruning tests singly. Of a longer list, only the minimum and maximum are used."""
CACHED_FILTERS_MAX: Final = 64
"""The most filters whose pruning results are cached for one list of segments."""


@dataclass(frozen=True, slots=True)
class _Bounds:
    """The min/max of one field in every segment.

    `has_value` and `has_null` say whether a segment may contain a non-null or a null value. `is_unknown` marks segments
    without statistics.
    """

    lowest: npt.NDArray[Any]
    highest: npt.NDArray[Any]
    has_value: Mask
    has_null: Mask
    is_unknown: Mask

    def may(self, operator: str, value: Any) -> Mask:
        """Return the segments in which a value within the bounds may satisfy the comparison."""
        if isinstance(value, str):
            if operator == "!=" and len(value) >= RANGE_CHARACTERS_MAX:
                return self.has_value
            operator = _LOOSE.get(operator, operator)
            value = value[:RANGE_CHARACTERS_MAX]
        match operator:
            case "<" | "<=":
                return compare_values(self.lowest, operator, value)
            case ">" | ">=":
                return compare_values(self.highest, operator, value)
            case "==":
                return compare_values(self.lowest, "<=", value) & compare_values(self.highest, ">=", value)
        return compare_values(self.lowest, "!=", value) | compare_values(self.highest, "!=", value)

    def may_be_in(self, values: ValueSet) -> Mask:
        """Return the segments whose bounds contain a member of the set."""
        if isinstance(values, BoolSet):
            return values.contains(self.lowest) | values.contains(self.highest)
        if isinstance(values, NumberSet):
            members = values.values
            return np.searchsorted(members, self.lowest, "left") < np.searchsorted(members, self.highest, "right")
        texts = values.values
        if len(texts) > _TEXTS_MAX:
            return self.may(">=", texts[0].as_py()) & self.may("<=", texts[-1].as_py())
        if len(self.lowest) <= _BISECTED_BOUNDS_MAX:
            return np.array(list(map(partial(_has_text_within, texts), self.lowest, self.highest)), np.bool_)
        texts = pc.utf8_slice_codeunits(texts, 0, RANGE_CHARACTERS_MAX)
        lowest, highest = (pa.array(ends, pa.large_string()) for ends in (self.lowest, self.highest))
        return search_sorted(texts, lowest) < search_sorted(texts, highest, "right")

    def may_begin_with(self, text: str) -> Mask:
        """Return the segments in which a string within the bounds may have this prefix."""
        text = text[:RANGE_CHARACTERS_MAX]
        prefixes = np.array([lowest[: len(text)] for lowest in self.lowest], np.object_)
        return compare_values(prefixes, "<=", text) & compare_values(self.highest, ">=", text)


class SegmentRanges:
    """The min/max statistics of a fixed list of sealed segments, with a cache of pruning results."""

    def __init__(self, entries: Sequence[SegmentEntry]) -> None:
        self._entries = entries
        self._ranges = RangeStatistics(len(entries), lambda field_id: [entry.ranges.get(field_id) for entry in entries])
        self._needed: LruCache[str | None, Sequence[SegmentEntry]] = LruCache(CACHED_FILTERS_MAX)
        """Pruning results by filter cache key. Filters without a key are not cached."""

    def needed(self, filter_: Filter | None) -> Sequence[SegmentEntry]:
        """Return the segments in which a row may match."""
        if filter_ is None or filter_.root is None or filter_.is_long:
            return self._entries
        cached = self._needed.peek(filter_.cache_key)
        if cached is not None:
            return cached
        mask = self._ranges.may_be_true(filter_.root)
        if 0 not in mask.tobytes():
            entries = self._entries
        else:
            entries = list(map(self._entries.__getitem__, mask.nonzero()[0].tolist()))
        if filter_.cache_key is not None:
            self._needed.put(filter_.cache_key, entries)
        return entries


class RangeStatistics:
    """Uses min/max values to tell which of `count` segments, or blocks of rows, a filter may match.

    `ranges_of(field_id)` returns the field's min/max in each of them. It is called only for fields that a filter uses.
    """

    def __init__(self, count: int, ranges_of: Callable[[int], Sequence[ValueRange | None]]) -> None:
        self._ranges_of = ranges_of
        self._bounds: dict[int, _Bounds | None] = {}
        self._everywhere = np.ones(count, np.bool_)

    def may_be_true(self, tree: Tree) -> Mask:
        """Return the mask of segments or blocks in which the filter `tree` may be TRUE for some row."""
        match tree:
            case And(children):
                return np.asarray(np.logical_and.reduce([self.may_be_true(child) for child in children]))
            case Or(children):
                return np.asarray(np.logical_or.reduce([self.may_be_true(child) for child in children]))
            case Always(value):
                return self._everywhere & value
            case Not(leaf):
                return self._may_be(False, leaf)
        return self._may_be(True, tree)

    def _may_be(self, truth: bool, leaf: Leaf) -> Mask:
        """Return the segments in which the leaf may evaluate to `truth` for some row."""
        bounds = None if isinstance(leaf, ColumnCompare) else self._bounds_of(leaf.operand)
        if bounds is None:
            return self._everywhere
        match leaf:
            case IsNull():
                return bounds.has_null if truth else bounds.has_value
            case Compare(_, operator, value):
                is_possible = bounds.may(operator if truth else _OPPOSITES[operator], value)
            case Between(_, lower, lower_inclusive, upper, upper_inclusive):
                above = ">=" if lower_inclusive else ">"
                below = "<=" if upper_inclusive else "<"
                if truth:
                    is_possible = bounds.may(above, lower) & bounds.may(below, upper)
                else:
                    is_possible = bounds.may(_OPPOSITES[above], lower) | bounds.may(_OPPOSITES[below], upper)
            case InSet(_, values) if truth:
                is_possible = bounds.may_be_in(values)
            case Like(_, LikePattern(LikeShape.PREFIX, text)) if truth:
                is_possible = bounds.may_begin_with(text)
            case _:
                return self._everywhere
        return is_possible & bounds.has_value | bounds.is_unknown

    def _bounds_of(self, operand: Operand) -> _Bounds | None:
        """Return the operand's bounds, or None if no segment has statistics for it."""
        if operand.kind is not OperandKind.FIELD:
            return None
        if operand.field_id not in self._bounds:
            self._bounds[operand.field_id] = _bounds(self._ranges_of(operand.field_id), operand)
        return self._bounds[operand.field_id]


def _bounds(ranges: Sequence[ValueRange | None], operand: Operand) -> _Bounds | None:
    if all(span is None for span in ranges):
        return None
    filler = "" if operand.data_type.is_string else 0
    ends = [(filler, filler) if span is None or span.lowest is None else (span.lowest, span.highest) for span in ranges]
    lowest, highest = ([end[side] for end in ends] for side in (0, 1))
    return _Bounds(
        lowest=_column(lowest, operand),
        highest=_column(highest, operand),
        has_value=np.array([span is None or span.lowest is not None for span in ranges]),
        has_null=np.array([span is None or span.has_null for span in ranges]),
        is_unknown=np.array([span is None for span in ranges]),
    )


def _column(values: list[Any], operand: Operand) -> npt.NDArray[Any]:
    """Return the bounds as an array that compares like the field's values.

    Strings stay Python objects: they sort like their UTF-8 bytes, and a few of them compare faster than in Arrow.
    """
    return np.array(values, np.object_ if operand.data_type.is_string else NUMPY_DTYPES[operand.data_type])


def _has_text_within(texts: pa.Array, lowest: str, highest: str) -> bool:
    """Return whether one of the sorted `texts` lies between a segment's min and max strings, `lowest` and `highest`.

    Stored bounds are truncated, so a text is truncated likewise before it is compared with `highest`.
    """
    read_text = make_string_reader(texts)
    first = bisect_left(range(len(texts)), lowest.encode(), key=read_text)
    return first < len(texts) and read_text(first).decode()[:RANGE_CHARACTERS_MAX] <= highest
