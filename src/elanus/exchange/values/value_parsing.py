"""Vectorized parsing of hand-typed and spreadsheet values: numbers, booleans, timestamps and vectors.

A text that does not parse is flagged, never coerced.
"""

from __future__ import annotations

import base64
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.expr.operators.time_zones import clock
from elanus.model.columns import Mask
from elanus.model.types import DataType


class DateOrder(StrEnum):
    """The order of day and month in dates that do not start with the year."""

    DAY_FIRST = "day-first"
    MONTH_FIRST = "month-first"


class ParseConventions(NamedTuple):
    """A column's conventions for numbers and dates."""

    decimal: str = "."
    dates: DateOrder = DateOrder.DAY_FIRST


class ParsedColumn(NamedTuple):
    """A parsed column, and the mask of rows that parsed. Empty values count as parsed."""

    values: pa.Array
    is_valid: Mask


ABSENT: Final = ("", "na", "n/a", "#n/a", "nan", "null", "none", "nil", "-", "--", "?", "\\n", "<na>", "nat")
"""Lower-case markers that mean null in a column that is not text."""
ERROR_CELL: Final = r"^(?:#[\p{Lu}¡¿][\p{Lu}/0_ ]*[!?]|#N/?[ADV]|#{3,}|Err:\d{3})$"
"""What a spreadsheet shows for a failed formula, in any language: #DIV/0!, #WERT!, #NAME?, Err:502."""
DECIMAL_MARKS: Final = (".", ",")
QUANTITY: Final = (
    r"^[-+(~<>≈]?\s?(?:[A-Z]{0,3}\p{Sc}|[A-Z]{3}\s|USD|EUR|GBP|CHF|kr\.?)?\s?[-+(]?"
    r"(?:\d+(?:[.,'\p{Zs}]\d{2,3})*(?:[.,]\d+)?|\.\d+)\p{Zs}?(?:\p{Sc}|%|°?\pL{1,3}\.?|[.,]?-)?\)?$"
)
"""A number that may have a currency, a unit, leading zeros, or an accountant's parentheses."""
_TRUTHS: Final = {"true": True, "yes": True, "false": False, "no": False}
_BLANKS: Final = " \t\r\n\v\f\0\u00a0\ufeff\u200b"
_GROUPED: Final = (
    r"^-?(?:(?:0|[1-9]\d*|[1-9]\d{{0,2}}(?:[{groups}' ]\d{{3}})+)(?:{point}\d*)?|{point}\d+)(?:[eE][+-]?\d+)?$"
)
_WHOLE: Final = r"^-?(?:0|[1-9]\d{0,18})$"
_EXACT_MAX: Final = 1 << 53
"""Every integer up to this value is exactly representable as float64."""
_DOUBLE_DIGITS: Final = 15
"""A double holds every number with this many significant digits."""
_LARGEST: Final = str((1 << 63) - 1)
_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_TIME: Final = (
    r"(?:[T ,]+(?P<hour>\d{1,2}):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d{1,9}))?)?"
    r" ?(?P<half>[AaPp][Mm])?)? ?(?P<offset>Z|UTC|GMT|(?P<sign>[+-])(?P<offset_hour>\d\d):?(?P<offset_minute>\d\d)?)?$"
)
_NAMED: Final = r"(?P<month>m\d\d)"
_CLEAR_DATES: Final = (
    r"^(?P<year>\d{4})[-/.](?P<month>\d{1,2})[-/.](?P<day>\d{1,2})" + _TIME,
    r"^(?P<day>\d{1,2})\. ?(?P<month>\d{1,2})\. ?(?P<year>\d{4})" + _TIME,
    r"^(?P<day>\d{1,2})[-/. ] ?" + _NAMED + r"[-/, ] ?(?P<year>\d{4})" + _TIME,
    "^" + _NAMED + r"[-/ ](?P<day>\d{1,2})[-/, ] ?(?P<year>\d{4})" + _TIME,
)
"""Unambiguous date formats. Dotted dates are always day-first."""
_DATES: Final = {
    DateOrder.DAY_FIRST: r"^(?P<day>\d{1,2})[-/](?P<month>\d{1,2})[-/](?P<year>\d{4})" + _TIME,
    DateOrder.MONTH_FIRST: r"^(?P<month>\d{1,2})[-/](?P<day>\d{1,2})[-/](?P<year>\d{4})" + _TIME,
}
_FLOAT: Final = r"(?:[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|(?i:[-+]?(?:nan|inf|infinity)))"
_BETWEEN: Final = r"\s*[,;|]\s*|\s+"
_VECTOR: Final = rf"^\[\s*(?:{_FLOAT}(?:(?:{_BETWEEN}){_FLOAT})*)?\s*\]$"
_UNWRAPPINGS: Final = (
    (r'(?s)^"(.*)"$', r"\1"),
    (r"(?:np|numpy)\.\w+\(([^()\[]*)\)", r"\1"),  # NumPy's scalars
    (r"(?s)^(?:[\w.]*(?:array|[tT]ensor|Vector))\((\[.*\])[^\[\]]*\)$", r"\1"),  # with dtype= or device=
    (r"(?s)^(?:c?\((.*)\)|\{(.*)\})$", r"[\1\2]"),  # tuples, R, PostgreSQL's arrays
    (r"(?s)^\[\s*(\[[^\[\]]*\])\s*\]$", r"\1"),  # a batch of one vector
    (rf"(?s)^({_FLOAT}(?:{_BETWEEN})[^\[\]]*)$", r"[\1]"),  # no brackets
    (r"(?i)\b(?:none|null)\b", "nan"),
    (r"[\"']", ""),  # numbers as strings
)
"""Replacements that turn the other ways of writing a vector into a list in square brackets."""
BASE64: Final = r"^(?:[A-Za-z0-9+/]{16}){2,}(?:[A-Za-z0-9+/]{6}==|[A-Za-z0-9+/]{11}=)?$"
"""Six or more 4-byte numbers in base64, as OpenAI's API returns them."""
_ANY: Final = msgspec.json.Decoder()


def trim(texts: pa.Array) -> pa.Array:
    """Strip surrounding whitespace. Empty results become null."""
    texts = pc.utf8_trim(texts, characters=_BLANKS)
    return pc.if_else(pc.equal(texts, ""), pa.scalar(None, texts.type), texts)


def convert(kind: DataType, texts: pa.Array, spelling: ParseConventions) -> ParsedColumn:
    """Parse trimmed texts as values of a field type. Types not handled here stay texts, which `write` parses."""
    if kind.is_string or kind is DataType.GEOMETRY:
        return ParsedColumn(texts, np.ones(len(texts), np.bool_))
    if kind in (DataType.JSON, DataType.ARRAY, DataType.SPARSE_FLOAT_VECTOR):
        return documents(texts)
    texts = _plain(texts)
    if kind is DataType.BOOL:
        return _truths(texts)
    if kind.is_integer:
        return _integers(texts, spelling.decimal)
    if kind.is_floating:
        return numbers(texts, spelling.decimal)
    if kind is DataType.TIMESTAMPTZ:
        return times(texts, spelling.dates)
    return vectors(texts)


def _present(texts: pa.Array) -> pa.Array:
    """Replace null markers with null."""
    is_absent = pc.is_in(pc.utf8_lower(texts), value_set=pa.array(ABSENT, texts.type))
    return pc.if_else(is_absent, pa.scalar(None, texts.type), texts)


def _plain(texts: pa.Array) -> pa.Array:
    """Normalize Unicode digits, spaces and minus signs, and replace null markers with null."""
    if not pc.all(pc.string_is_ascii(texts), min_count=0).as_py():
        normal = pc.replace_substring(pc.utf8_normalize(texts, form="NFKC"), "\u2212", "-")
        texts = pc.if_else(pc.match_substring_regex(texts, r"\p{No}"), texts, normal)  # 10² is not 102.
    return _present(texts)


def _matches(texts: pa.Array, pattern: str) -> Mask:
    """Return the mask of texts that match the pattern. Nulls match."""
    return np.asarray(pc.fill_null(pc.match_substring_regex(texts, pattern), True))


def _only(texts: pa.Array, is_valid: Mask) -> pa.Array:
    return texts if is_valid.all() else pc.if_else(pa.array(is_valid), texts, pa.scalar(None, texts.type))


def _truths(texts: pa.Array) -> ParsedColumn:
    positions = pc.index_in(pc.utf8_lower(texts), value_set=pa.array(list(_TRUTHS), texts.type))
    values = pa.array(list(_TRUTHS.values())).take(positions)
    return ParsedColumn(values, np.asarray(pc.or_(pc.is_null(texts), pc.is_valid(positions))))


def numbers(texts: pa.Array, decimal: str) -> ParsedColumn:
    """Parse float64 with this decimal mark and optional thousands separators.

    Leading zeros mark a code, not a number.
    """
    point, groups = (r"\.", ",") if decimal == "." else (",", r"\.")
    is_valid = _matches(texts, _GROUPED.format(point=point, groups=groups))
    values = pc.cast(_remove_separators(_only(texts, is_valid), decimal), pa.float64())
    is_finite = np.asarray(pc.fill_null(pc.is_finite(values), True))
    return ParsedColumn(values, is_valid & is_finite)


def _remove_separators(texts: pa.Array, decimal: str) -> pa.Array:
    """Remove thousands separators and make the decimal mark a point."""
    digits = pc.replace_substring_regex(texts, "[,' ]" if decimal == "." else "[.' ]", "")
    return digits if decimal == "." else pc.replace_substring(digits, ",", ".")


def first_rounded(texts: pa.Array, values: pa.Array, decimal: str = ".") -> int | None:
    """Return the position of the first number that loses significant digits as the double in `values`, if any.

    A double that a program printed with many digits loses none: printing it again gives the same digits.
    """
    is_long = pc.and_(pc.greater(pc.binary_length(texts), _DOUBLE_DIGITS), pc.is_valid(values))
    positions = np.flatnonzero(np.asarray(pc.fill_null(is_long, False)))
    written = _significant_digits(_remove_separators(_plain(texts.take(positions)), decimal))
    shortest = _significant_digits(pc.cast(values.take(positions), texts.type))
    for index in np.flatnonzero(np.asarray(pc.not_equal(written, shortest))).tolist():
        digits, value = written[index].as_py(), values[positions[index]].as_py()
        if f"{abs(value):.{len(digits) - 1}e}".partition("e")[0].replace(".", "") != digits:
            return int(positions[index])
    return None


def exact_doubles(decimals: pa.Array) -> pa.Array | None:
    """Return decimals as doubles, or None if one would lose significant digits."""
    texts = decimals.cast(pa.large_string())
    doubles = texts.cast(pa.float64())
    return doubles if first_rounded(texts, doubles) is None else None


def _significant_digits(texts: pa.Array) -> pa.Array:
    return pc.utf8_trim(pc.replace_substring_regex(texts, r"[eE].*|[-.]", ""), characters="0")


def _integers(texts: pa.Array, decimal: str) -> ParsedColumn:
    """Parse int64. Plain digits are parsed exactly; 12.0 and 1,234 are accepted too."""
    is_plain = _matches(texts, _WHOLE)
    if len(_LARGEST) <= (pc.max(pc.utf8_length(texts)).as_py() or 0):
        digits = pc.utf8_ltrim(texts, characters="-")
        is_larger = pc.and_(pc.equal(pc.utf8_length(digits), len(_LARGEST)), pc.greater(digits, _LARGEST))
        is_larger = pc.and_(is_larger, pc.not_equal(texts, str(-(1 << 63))))
        is_plain &= ~np.asarray(pc.fill_null(is_larger, False))
    exact = pc.cast(_only(texts, is_plain), pa.int64())
    if is_plain.all():
        return ParsedColumn(exact, is_plain)
    values, is_valid = numbers(_only(texts, ~is_plain), decimal)
    floats = np.asarray(pc.fill_null(values, 0))
    is_valid &= (np.floor(floats) == floats) & (np.abs(floats) <= _EXACT_MAX)
    others = pa.array(np.where(is_valid, floats, 0).astype(np.int64), mask=np.asarray(values.is_null()) | ~is_valid)
    return ParsedColumn(pc.coalesce(exact, others), is_valid)


def times(texts: pa.Array, order: DateOrder) -> ParsedColumn:
    """Parse ISO timestamps, and dates in this order, to UTC. Values without an offset are taken as UTC."""
    if pc.any(pc.match_substring_regex(texts, "[A-Za-z]{3}"), min_count=0).as_py():
        for number, month in enumerate(_MONTHS, 1):
            texts = pc.replace_substring_regex(texts, rf"(?i)\b{month}[a-z]*\.?", f"m{number:02}")
    values = np.zeros(len(texts), np.int64)
    is_valid = np.asarray(texts.is_null())
    is_absent = is_valid.copy()
    for pattern in (*_CLEAR_DATES, _DATES[order]):
        if is_valid.all():
            break
        match = pc.extract_regex(texts, pattern=pattern)
        if match.null_count == len(match):
            continue
        found, exists = _parse_timestamps(match)
        values, is_valid = np.where(exists, found, values), is_valid | exists
    return ParsedColumn(pa.array(values, pa.timestamp("us", "UTC"), mask=is_absent | ~is_valid), is_valid)


def _parse_timestamps(match: pa.Array) -> tuple[npt.NDArray[np.int64], Mask]:
    """Return the Unix microseconds of regex matches, and the mask of valid timestamps."""
    parts = dict(zip((field.name for field in match.type), match.flatten(), strict=True))
    whole = {name: _part(parts[name]) for name in parts if name not in ("offset", "sign", "half", "fraction")}
    half = pc.utf8_lower(pc.fill_null(parts["half"], ""))
    is_pm, is_am = np.asarray(pc.equal(half, "pm")), np.asarray(pc.equal(half, "am"))
    hour = whole["hour"]
    is_possible = ~(is_pm | is_am) | ((hour >= 1) & (hour <= 12))
    whole["hour"] = np.where(is_pm | is_am, hour % 12 + 12 * is_pm, hour)
    seconds, exists = clock(whole)
    fraction = _part(pc.utf8_slice_codeunits(pc.utf8_rpad(pc.fill_null(parts["fraction"], ""), 6, "0"), 0, 6))
    sign = np.where(np.asarray(pc.equal(pc.fill_null(parts["sign"], ""), "-")), -1, 1)
    offset = sign * (whole["offset_hour"] * 3600 + whole["offset_minute"] * 60)
    return (seconds - offset) * 1_000_000 + fraction, np.asarray(match.is_valid()) & exists & is_possible


def _part(texts: pa.Array) -> npt.NDArray[np.int64]:
    digits = pc.utf8_ltrim(pc.fill_null(texts, ""), characters="m")
    return np.asarray(pc.cast(pc.if_else(pc.equal(digits, ""), pa.scalar("0", digits.type), digits), pa.int64()))


def vectors(texts: pa.Array) -> ParsedColumn:
    """Parse lists of numbers as JSON, Python, NumPy, PyTorch, R and PostgreSQL write them, or float32 in base64.

    The lists may be empty, differ in length, and have numbers that are not finite.
    """
    is_valid = _matches(texts, _VECTOR)
    if not is_valid.all():
        texts = _unwrap_vectors(texts)
        is_valid = _matches(texts, _VECTOR)
    inner = pc.utf8_trim(_only(texts, is_valid), characters="[] \t\r\n")
    is_empty = np.asarray(pc.fill_null(pc.equal(inner, ""), False))
    parts = pc.split_pattern(pc.replace_substring_regex(_only(inner, ~is_empty), _BETWEEN, ","), ",")
    floats = pc.cast(parts.flatten(), pa.float32())
    lengths = np.asarray(pc.fill_null(pc.list_value_length(parts), 0), np.int64)
    offsets = pa.array(np.concatenate(([0], np.cumsum(lengths))))
    nulls = inner.is_null() if inner.null_count else None
    return ParsedColumn(pa.LargeListArray.from_arrays(offsets, floats, mask=nulls), is_valid)


def _unwrap_vectors(texts: pa.Array) -> pa.Array:
    is_base64 = pc.fill_null(pc.match_substring_regex(texts, BASE64), False)
    decoded = [
        str(np.frombuffer(base64.b64decode(text), "<f4").tolist()) for text in texts.filter(is_base64).to_pylist()
    ]
    texts = pc.replace_with_mask(texts, is_base64, pa.array(decoded, texts.type))
    # Prose is not worth the replacements.
    is_candidate = pc.fill_null(
        pc.match_substring_regex(texts, r"(?i)^[\w.\"]{0,16}[\[{(]|^\"?(?:[-+.\d]|nan|inf)"), False
    )
    candidates = texts.filter(is_candidate)
    for pattern, replacement in _UNWRAPPINGS:
        candidates = pc.replace_substring_regex(candidates, pattern, replacement)
    return pc.replace_with_mask(texts, is_candidate, candidates)


def flag_rows(lists: pa.Array, is_flagged: Mask) -> Mask:
    """Return the mask of the lists that have a flagged element. `is_flagged` is parallel to `lists.flatten()`."""
    ends = np.cumsum(np.asarray(pc.fill_null(pc.list_value_length(lists), 0)))
    rows = np.zeros(len(lists), np.bool_)
    rows[np.searchsorted(ends, np.flatnonzero(is_flagged), side="right")] = True
    return rows


def documents(texts: pa.Array, *, is_any: bool = False, is_verbatim: bool = False) -> ParsedColumn:
    """Validate JSON objects and arrays, or with `is_any` all JSON values, and return them as texts."""
    texts = pc.if_else(pc.equal(texts, "null"), texts, _present(texts)) if is_verbatim else _present(texts)
    is_valid = np.ones(len(texts), np.bool_) if is_any else _matches(texts, r"^[\[{]")
    for position in np.flatnonzero(is_valid & np.asarray(texts.is_valid())).tolist():
        try:
            _ANY.decode(texts[position].as_py())
        except msgspec.DecodeError, RecursionError:
            is_valid[position] = False
    return ParsedColumn(_only(texts, is_valid), is_valid)
