"""Decides whether a column holds dense vectors, although some rows may be damaged, and explains why it does not."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.values.lossy_values import AmbiguousValue
from elanus.exchange.values.value_parsing import BASE64, ParseConventions, convert, flag_rows, trim
from elanus.model.columns import Mask
from elanus.model.types import DataType

VECTOR_NUMBERS_MIN: Final = 8
"""Shorter lists of numbers are arrays, unless the column's name suggests a vector."""
VECTOR_NAME: Final = re.compile(r"vec|embed|(?<![a-z])embs?(?![a-z])", re.IGNORECASE)
"""Column names that suggest a vector."""
_NAMED_SHARE_MIN, _UNNAMED_SHARE_MIN = 0.5, 0.75
"""The share of values that must be vectors of one dimension for the others to count as invalid rows."""
_FLOAT_EXACT_MAX: Final = 1 << 24
"""Every integer up to this is exact as a float32."""
_PLAUSIBLE_MAGNITUDES: Final = (1e-6, 1e6)
"""Bytes that are not float32 decode to numbers whose largest is outside this range."""
_ENCODED_BYTES_MIN: Final = 64
_ABBREVIATED: Final = r"^\D{0,10}[\[(][^a-df-z]*\d,?\s+\.\.\.,?\s+-?\d"
_WORTH_PARSING: Final = r"^\[|(?s:\d\.\d.*){4}"
"""In a column with another name, only texts in square brackets or with several fractions can be vectors."""
_LARGE_INTEGER: Final = r"(?:^|[\[{( ,])-?\d{8,}(?:$|[\]}) ,])"
_PLAIN_MAGNITUDE_MAX: Final = 10**7
"""Below it, no number is a `_LARGE_INTEGER`."""
_NUMBERS: Final = msgspec.json.Decoder(list[float] | None)


def parse_plain_vectors(texts: pa.Array) -> pa.Array | None:
    """Return float32 lists if all strings are JSON lists of several small numbers, as programs write vectors.

    It is several times as fast as `convert`, which reads all other spellings.
    """
    if texts.type != pa.large_string() or not pc.all(pc.starts_with(texts, "[")).as_py():
        return None
    try:
        rows = list(map(_NUMBERS.decode, texts.fill_null("null").cast(pa.large_binary()).to_pylist()))
    except msgspec.DecodeError:
        return None
    lists = pa.array(rows, pa.large_list(pa.float32()))
    is_long = pc.min(pc.list_value_length(lists)).as_py() >= VECTOR_NUMBERS_MIN
    return lists if is_long and np.abs(_numbers(lists)).max() < _PLAIN_MAGNITUDE_MAX else None


class VectorSurvey:
    """What the values of one column look like as vectors, accumulated over all chunks."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_named = VECTOR_NAME.search(name) is not None
        self._count = self._text_bytes = 0
        self._widths: Counter[int] = Counter()
        self._first_line: dict[int, int] = {}
        """The first line with each width."""
        self._are_finite = self._are_bracketed = True
        self._has_fractions = self._is_base64 = False
        self._unparsed: AmbiguousValue | None = None
        self._abbreviated: AmbiguousValue | None = None
        self._too_large_line = 0
        """A line with an integer that float32 would round."""

    @property
    def is_regular(self) -> bool:
        """Whether all non-null values are finite vectors of one dimension."""
        return len(self._widths) == 1 and self._widths.total() == self._count and self._are_finite

    def see(self, present: pa.Array, lines: npt.NDArray[np.int64], *, is_text: bool) -> None:
        """Add the non-null values of a chunk. `is_text` means that the file has no types."""
        self._count += len(present)
        self._are_bracketed &= is_text
        if pa.types.is_large_string(present.type) or pa.types.is_large_binary(present.type):
            self._see_texts(present.cast(pa.large_string()), lines)
        elif pa.types.is_large_list(present.type) and holds_numbers(present.type):
            if pa.types.is_integer(present.type.value_type):
                numbers = np.abs(present.flatten().to_numpy(zero_copy_only=False).astype(np.float64))
                self._see_too_large(flag_rows(present, numbers > _FLOAT_EXACT_MAX), lines)
            self._see_lists(present, lines)
        elif self._is_named and present.type == pa.large_list(pa.string()):
            self._see_texts(pc.binary_join(present, ",").cast(pa.large_string()).fill_null("?"), lines)

    def see_plain(self, lists: pa.Array, lines: npt.NDArray[np.int64], *, is_text: bool) -> None:
        """Like `see`, for what `parse_plain_vectors` has returned."""
        self._count += len(lists)
        self._are_bracketed &= is_text
        self._see_lists(lists, lines)

    def _see_texts(self, texts: pa.Array, lines: npt.NDArray[np.int64]) -> None:
        self._text_bytes += pc.sum(pc.binary_length(texts)).as_py()
        if not self._is_named and not _matches(texts, _WORTH_PARSING).any():
            self._unparsed = self._unparsed or AmbiguousValue(int(lines[0]), texts[0].as_py())
            return
        lists, is_valid = convert(DataType.FLOAT_VECTOR, trim(texts), ParseConventions())
        is_parsed = np.asarray(lists.is_valid())
        self._count -= int((is_valid & ~is_parsed).sum())  # null markers
        is_base64 = is_parsed & _matches(texts, BASE64)
        if is_base64.any():
            largest = np.nanmax(np.abs(_numbers(lists.filter(pa.array(is_base64)))), initial=0)
            if self._is_named and _PLAUSIBLE_MAGNITUDES[0] < largest < _PLAUSIBLE_MAGNITUDES[1]:
                self._is_base64 = True
            else:
                is_valid, is_parsed = is_valid & ~is_base64, is_parsed & ~is_base64
        if not is_valid.all():
            self._unparsed = self._unparsed or _first(texts, lines, ~is_valid)
            self._abbreviated = self._abbreviated or _first(texts, lines, _matches(texts, _ABBREVIATED))
        if is_parsed.any():
            self._are_bracketed &= bool(_matches(texts, r"^\[")[is_parsed].all())
            self._see_too_large(is_parsed & _matches(texts, _LARGE_INTEGER), lines)
            self._see_lists(lists.filter(pa.array(is_parsed)), lines[is_parsed])

    def _see_too_large(self, is_large: Mask, lines: npt.NDArray[np.int64]) -> None:
        if is_large.any() and not self._too_large_line:
            self._too_large_line = int(lines[is_large][0])

    def _see_lists(self, lists: pa.Array, lines: npt.NDArray[np.int64]) -> None:
        widths = np.unique(np.asarray(pc.list_value_length(lists)), return_index=True, return_counts=True)
        for width, position, count in zip(*(one.tolist() for one in widths), strict=True):
            self._widths[width] += count
            self._first_line.setdefault(width, int(lines[position]))
        numbers = _numbers(lists)
        is_finite = np.isfinite(numbers)
        self._are_finite &= bool(is_finite.all())
        self._has_fractions = self._has_fractions or bool((numbers[is_finite] % 1).any())

    def usual_width(self) -> int:
        """Return the most frequent length above 1, or 0."""
        return max((width for width in self._widths if width > 1), key=self._widths.__getitem__, default=0)

    def _looks_like_vectors(self, width: int) -> bool:
        return self._is_named or (width >= VECTOR_NUMBERS_MIN and self._has_fractions)

    def dimension(self, *, is_list: bool) -> int:
        """Return the dimension if the column is a vector field, or else 0. `is_list` means that it has typed lists."""
        width = self.usual_width()
        if not width or self._too_large_line:
            return 0
        if self.is_regular and width >= VECTOR_NUMBERS_MIN and (self._are_bracketed or is_list):
            return width
        share_min = _NAMED_SHARE_MIN if self._is_named else _UNNAMED_SHARE_MIN
        return width if self._looks_like_vectors(width) and self._widths[width] >= share_min * self._count else 0

    def guess(self) -> str:
        """Describe what was assumed in reading the column as vectors."""
        return f"{self._name} is binary or base64, and is read as little-endian float32" if self._is_base64 else ""

    def objection(self, *, is_nested: bool) -> str:
        """Return why a column that looks like vectors has no dimension, or "" if it does not look like them."""
        width = self.usual_width()
        if self._abbreviated:
            return (
                f"{self._abbreviated}, where NumPy or PyTorch printed ... in place of most numbers; save the "
                "vectors again, with tolist() or as Parquet"
            )
        if width and self._looks_like_vectors(width):
            if self._too_large_line:
                return f"line {self._too_large_line} has an integer with more digits than a vector can hold"
            if other := [one for one in self._widths if one != width]:
                lines = self._first_line
                return f"line {lines[width]} has {width} numbers, and line {lines[other[0]]} has {other[0]}"
        elif not self._is_named or not (is_nested or self._text_bytes >= _ENCODED_BYTES_MIN * self._count > 0):
            return ""
        return f"{self._unparsed}, which is not a list of numbers" if self._unparsed else "it has no lists of numbers"


def holds_numbers(list_type: pa.DataType) -> bool:
    """Return whether the elements of a list type are numbers, or unknown because all are null."""
    element = list_type.value_type
    return bool(pa.types.is_integer(element) or pa.types.is_floating(element) or pa.types.is_null(element))


def _numbers(lists: pa.Array) -> npt.NDArray[np.float32]:
    """Return all elements as a vector field stores them. A null is NaN, and an overflow infinite."""
    return np.asarray(lists.flatten().cast(pa.float32(), safe=False).to_numpy(zero_copy_only=False))


def _matches(texts: pa.Array, pattern: str) -> Mask:
    return np.asarray(pc.match_substring_regex(texts, pattern))


def _first(texts: pa.Array, lines: npt.NDArray[np.int64], is_match: Mask) -> AmbiguousValue | None:
    position = int(np.argmax(is_match))
    return AmbiguousValue(int(lines[position]), texts[position].as_py()) if is_match.any() else None
