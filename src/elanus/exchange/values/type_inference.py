"""Infers column types from all rows: a type is proposed only if every value has it.

Some texts are ambiguous. The other numbers of its own column decide 1.234, and any date of the table decides
01/02/2024. If none does, the error asks the user to decide, and shows the line and the value.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import Advice, Note, Option, warning
from elanus.exchange.values.formulas import MASKED
from elanus.exchange.values.lossy_values import AmbiguousValue, LossyValues
from elanus.exchange.values.value_parsing import (
    DECIMAL_MARKS,
    ERROR_CELL,
    QUANTITY,
    DateOrder,
    ParseConventions,
    ParsedColumn,
    convert,
    exact_doubles,
)
from elanus.exchange.values.vector_inference import VECTOR_NUMBERS_MIN as VECTOR_NUMBERS_MIN
from elanus.exchange.values.vector_inference import VectorSurvey
from elanus.model.types import DataType
from elanus.rows.integer_times import IntegerTimes
from elanus.rows.schema import INTEGER_RANGES

EXAMPLES: Final = 3
SAMPLE_TEXTS_MAX, _SAMPLE_TEXTS_PER_CHUNK, _SAMPLE_CHARACTERS = 1024, 128, 200
_SAMPLE_DOCUMENT_BYTES: Final = 2048
KEY_NAME: Final = re.compile(r"_?(id|key|pk|uuid|guid)|.*(_id|Id|ID|_key| id)", re.ASCII)
"""Column names that suggest a primary key."""
_ORDERS: Final = (DateOrder.DAY_FIRST, DateOrder.MONTH_FIRST)
_ELEMENTS: Final = (DataType.BOOL, DataType.INT64, DataType.DOUBLE, DataType.VARCHAR)
"""The array element types. Lists of anything else, such as objects, become JSON."""
_DOUBLE_EXACT_MAX: Final = 1 << 53
"""Every integer up to this is exact as a float64."""
_DATE_NAME: Final = re.compile(r"date|datum|time|born|created|updated|released|published|_(at|on)$", re.IGNORECASE)
_DATE_SERIAL: Final = re.compile(r"[2-5]\d{4}([.,]\d+)?")
"""The days since 1900 by which a spreadsheet stores the years 1954 to 2064."""
_DECIMAL_COMMA: Final = r"\d,\d\d?\D*$"
_BARE_INTEGER, _PADDED_GROUP = r"^\s*[-+]?[1-9]\d*\s*$", r"\.\d\d0\s*$"
_DECIDING_SHARE, _STRAY_COMMA_SHARE = 1 / 100, 1 / 3
_HOPELESS: Final = 100
"""A type that has matched no value is abandoned after this many mismatches."""

Interpretation = tuple[DataType, ParseConventions]
_INTERPRETATIONS: Final[tuple[Interpretation, ...]] = (
    (DataType.BOOL, ParseConventions()),
    *((kind, ParseConventions(decimal)) for kind in (DataType.INT64, DataType.DOUBLE) for decimal in DECIMAL_MARKS),
    *((DataType.TIMESTAMPTZ, ParseConventions(dates=order)) for order in _ORDERS),
    (DataType.JSON, ParseConventions()),
)
_RIVALS: Final = {
    kind: [way for way in _INTERPRETATIONS if way[0] is kind] for kind in (DataType.DOUBLE, DataType.TIMESTAMPTZ)
}
"""Pairs of interpretations that can give different values for the same text."""


class ColumnType(NamedTuple):
    """A column's inferred type. `element` is for arrays. `note` explains a near miss, such as almost numeric."""

    data_type: DataType
    dimension: int = 0
    element: DataType = DataType.NONE
    note: str = ""


class ColumnSurvey:
    """Type statistics of one column, accumulated over all chunks."""

    needs_field = False
    """Whether the dynamic field cannot hold its values."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.examples: list[str] = []
        self.has_nulls = False
        self.count = 0
        self.has_text = False
        """Whether any text is more than a null marker."""
        self.longest = 0
        """Size of the longest text, JSON document or string in a list, in bytes."""
        self.text_bytes = self.text_count = 0
        self.are_whole = True
        """Whether all floats are whole numbers. Programs write integer keys that way once a column has had a null."""
        self.types: set[pa.DataType] = set()
        self.widths: set[int] = set()
        self.has_strings = False
        """Whether there are strings from a JSON file, which are never parsed as documents."""
        self.is_beyond = False
        """Whether there are integers beyond INT64, such as hashes."""
        self.has_null_elements = False
        """Whether any list contains a null."""
        self.wrong: dict[Interpretation, tuple[int, AmbiguousValue | None]] = dict.fromkeys(_INTERPRETATIONS, (0, None))
        self.doubts: dict[DataType, AmbiguousValue] = {}
        """A value that the `_RIVALS` of a type read differently. Of numbers, one with a comma is preferred."""
        self.retained: list[pa.Array] = []
        """The values by which the column may be a key."""
        self.has_points = False
        """Whether the points of its table's other columns are decimal, and so its own by default."""
        self.has_numeric_cells = False
        """Whether a workbook has stored fractions in it, whose points are certainly decimal."""
        self._decided_marks: Counter[str] = Counter()
        """For each decimal mark, how many of its cells are numbers only with that mark."""
        self._doubtful_count = 0
        """How many are different numbers with the two marks."""
        self._has_bare_integer = self._has_padded_group = False
        """Whether it has a cell like 950, and one like 1.200."""
        self._comma_quantity_count = 0
        self._first_masked: AmbiguousValue | None = None
        self.is_verbatim = False
        """The column is from a CSV file in the format of `elanus export`."""
        self.sample: list[str] = []
        """The beginnings of some texts, from which their language is guessed. Lists and documents are JSON."""
        self.vectors = VectorSurvey(name)
        self.integer_times = IntegerTimes(name)
        self._quantity_count = 0
        self._first_quantity: AmbiguousValue | None = None
        self._first_error_cell: AmbiguousValue | None = None
        self._has_long_decimals = False
        self._has_scalar_documents = False
        """Whether numbers or strings became JSON documents, because one Arrow type could not hold their chunk."""
        self._lossy = LossyValues(name)
        self._largest_integer = 0
        """The largest magnitude among typed integers, also those inside lists."""

    # --- collecting -------------------------------------------------------------------------------------------------
    def see(
        self,
        array: pa.Array,
        lines: npt.NDArray[np.int64],
        *,
        is_text: bool,
        is_json: bool = False,
        vectors: pa.Array | None = None,
    ) -> None:
        """Add a chunk of a `TableSource` to the statistics. `vectors` are those of the chunk for this column."""
        present = array.drop_null()
        self.has_nulls |= len(present) < len(array)
        self.examples += [_shown(value) for value in present[: EXAMPLES - len(self.examples)].to_pylist()]
        if pa.types.is_large_string(array.type) and len(present):
            lengths = pc.binary_length(present)
            self.longest = max(self.longest, pc.max(lengths).as_py())
            self.text_bytes += pc.sum(lengths).as_py()
            self.text_count += pc.sum(pc.greater(lengths, 0)).as_py()
        if not len(present):
            return
        lines = lines[np.asarray(array.is_valid())]
        if vectors is None:
            self.vectors.see(present, lines, is_text=is_text)
        else:
            self.vectors.see_plain(vectors.drop_null(), lines, is_text=is_text)
        if pa.types.is_large_string(array.type):
            self.has_strings |= is_json
            if vectors is None:
                self._try_ways(present, lines)
            else:
                self._see_documents(present, lines)
            self._see_texts(present, lines)
            if is_text and self._fits((DataType.DOUBLE, ParseConventions(","))):
                self._has_bare_integer = self._has_bare_integer or _has_match(present, _BARE_INTEGER)
                self._has_padded_group = self._has_padded_group or _has_match(present, _PADDED_GROUP)
        if not is_text:
            self.types.add(array.type)
            self.integer_times.see(present)
            self._sample_documents(present)
            numbers = present.flatten() if pa.types.is_large_list(array.type) else present
            if pa.types.is_large_binary(numbers.type) or pa.types.is_string(numbers.type):
                self.longest = max(self.longest, pc.max(pc.binary_length(numbers)).as_py() or 0)
            if pa.types.is_integer(numbers.type):
                extremes = pc.min_max(numbers).as_py().values()
                self._largest_integer = max(self._largest_integer, *(abs(one or 0) for one in extremes))
                self.is_beyond |= any((extreme or 0) > INTEGER_RANGES[DataType.INT64][1] for extreme in extremes)
            if pa.types.is_large_list(array.type):
                self.widths |= set(pc.unique(pc.list_value_length(present)).to_pylist())
                self.has_null_elements |= present.flatten().null_count > 0
            elif pa.types.is_large_binary(array.type):
                self._has_scalar_documents |= not pc.all(pc.match_substring_regex(present, r"^[\[{]")).as_py()
            elif pa.types.is_floating(array.type):
                self.are_whole &= _are_whole(present)
            elif pa.types.is_decimal(array.type):
                self._has_long_decimals |= exact_doubles(present) is None
                self.are_whole &= _are_whole(present.cast(pa.large_string()).cast(pa.float64()))
        self.count += len(present)

    def _sample_documents(self, present: pa.Array) -> None:
        is_document = pa.types.is_large_binary(present.type)
        if len(self.sample) < SAMPLE_TEXTS_MAX and (is_document or _has_nested_strings(present.type)):
            values = _spread(present).to_pylist()
            documents = values if is_document else (msgspec.json.encode(value, enc_hook=str) for value in values)
            self.sample += [document[:_SAMPLE_DOCUMENT_BYTES].decode(errors="ignore") for document in documents]

    def _see_texts(self, present: pa.Array, lines: npt.NDArray[np.int64]) -> None:
        if len(self.sample) < SAMPLE_TEXTS_MAX:
            self.sample += pc.utf8_slice_codeunits(_spread(present), 0, _SAMPLE_CHARACTERS).to_pylist()
        self._first_error_cell = self._first_error_cell or _find_first(present, lines, ERROR_CELL)
        self._first_masked = self._first_masked or _find_first(present, lines, MASKED)
        positions = np.flatnonzero(np.asarray(pc.match_substring_regex(present, QUANTITY)))
        self._quantity_count += len(positions)
        has_comma = pc.match_substring_regex(present.take(positions), _DECIMAL_COMMA)
        self._comma_quantity_count += pc.sum(has_comma, min_count=0).as_py()
        if len(positions) and self._first_quantity is None:
            self._first_quantity = AmbiguousValue(int(lines[positions[0]]), present[positions[0]].as_py())

    def _try_ways(self, present: pa.Array, lines: npt.NDArray[np.int64]) -> None:
        results = {}
        for way, (count, first) in self.wrong.items():
            if count >= _HOPELESS and count == self.count:
                self.wrong[way] = (count + len(present), first)
                continue
            results[way] = found = convert(way[0], present, way[1])
            is_wrong = ~found.is_valid
            if way[0] is DataType.BOOL:
                self.has_text |= bool(is_wrong.any()) or found.values.null_count < len(present)
            if is_wrong.any():
                position = int(np.argmax(is_wrong))
                first = first or AmbiguousValue(int(lines[position]), present[position].as_py())
                self.wrong[way] = (count + int(is_wrong.sum()), first)
            else:
                self._lossy.see(present, lines, way, found)
            self.has_nulls |= not is_wrong.any() and found.values.null_count > 0
        for kind, ways in _RIVALS.items():
            if all(way in results for way in ways):
                self._compare_rivals(kind, [results[way] for way in ways], present, lines)

    def _compare_rivals(
        self, kind: DataType, readings: Sequence[ParsedColumn], present: pa.Array, lines: npt.NDArray[np.int64]
    ) -> None:
        one, other = readings
        differ = np.asarray(pc.fill_null(pc.not_equal(one.values, other.values), False))
        if kind is DataType.DOUBLE:
            is_decisive = one.is_valid != other.is_valid
            for mark, reading in zip(DECIMAL_MARKS, readings, strict=True):
                self._decided_marks += {mark: int(reading.is_valid[is_decisive].sum())}
            self._doubtful_count += int(differ.sum())
            with_comma = differ & np.asarray(pc.match_substring(present, ","))
            if with_comma.any() and not self._has_doubtful_comma:
                self.doubts.pop(kind, None)
                differ = with_comma
        if kind not in self.doubts and differ.any():
            position = int(np.argmax(differ))
            self.doubts[kind] = AmbiguousValue(int(lines[position]), present[position].as_py())

    def _see_documents(self, present: pa.Array, lines: npt.NDArray[np.int64]) -> None:
        """Do as `_try_ways`, for strings that are known to be JSON lists."""
        self.has_text = True
        for way, (count, first) in self.wrong.items():
            if way[0] is not DataType.JSON:
                self.wrong[way] = count + len(present), first or AmbiguousValue(int(lines[0]), present[0].as_py())

    # --- inference --------------------------------------------------------------------------------------------------
    @property
    def usual_width(self) -> int:
        """The most frequent length of its lists of several numbers, or 0 if it has none."""
        return self.vectors.usual_width()

    def _fits(self, way: Interpretation) -> bool:
        return self.wrong[way][0] == 0

    @property
    def _has_doubtful_comma(self) -> bool:
        return DataType.DOUBLE in self.doubts and "," in self.doubts[DataType.DOUBLE].value

    @property
    def _may_have_typing_error(self) -> bool:
        """Whether the cells that decide the mark are too few to scale all others by 1,000, as 7,90 among thousands."""
        is_stray_comma = self.has_points and self._decided_marks == {",": 1}
        share_min = _STRAY_COMMA_SHARE if is_stray_comma else _DECIDING_SHARE
        return self._decided_marks.total() <= share_min * self._doubtful_count

    @property
    def has_decimal_commas(self) -> bool:
        """Whether most of its values are numbers with such a comma, also with a unit, as in `1,50 €`."""
        return self.vote(DataType.DOUBLE) == ParseConventions(",") or 2 * self._comma_quantity_count > self.count

    def vote(self, kind: DataType) -> ParseConventions | None:
        """Return the one of a type's `_RIVALS` that parses most of this column, and more than the other."""
        best, worst = sorted(_RIVALS[kind], key=lambda way: self.wrong[way][0])
        count = self.wrong[best][0]
        return best[1] if count < self.wrong[worst][0] and 2 * count <= self.count else None

    def doubt(self, kind: DataType) -> AmbiguousValue | None:
        """Return an ambiguous value of this type, if the whole column parses both ways."""
        return self.doubts.get(kind) if all(map(self._fits, _RIVALS.get(kind, ()))) else None

    def choose_decimal(self, requested: str) -> str:
        """Return the column's decimal mark, or "" if it has a number with two readings and nothing decides."""
        if self.has_numeric_cells:
            return "."
        if self.is_verbatim:  # An export's numbers have no comma, and another program may have saved a file like it.
            return (requested or ".") if self._has_doubtful_comma or "," in self._decided_marks else "."
        if len(self._decided_marks) == 1 and not self._may_have_typing_error:
            return min(self._decided_marks)
        if DataType.DOUBLE not in self.doubts:
            return (self.vote(DataType.DOUBLE) or ParseConventions()).decimal
        is_plain = self.has_points and not (self._has_doubtful_comma or "," in self._decided_marks)
        # A program that pads 1.2 to 1.200 also pads 950.
        may_be_grouped = self._has_padded_group and self._has_bare_integer and not self._decided_marks
        return requested or ("." if is_plain and not may_be_grouped else "")

    def found(self, spelling: ParseConventions) -> ColumnType:
        """Return the column's type. The decimal mark of `spelling` is the user's for ambiguous columns, or empty."""
        if self.is_verbatim and self._has_doubtful_comma and not spelling.decimal and self.doubt(DataType.DOUBLE):
            return ColumnType(DataType.VARCHAR, note=f"{self.name} is text: {self.doubts[DataType.DOUBLE]}")
        spelling = spelling._replace(decimal=self.choose_decimal(spelling.decimal) or ".")
        found = self._found_typed(spelling) if self.types else self._found_in_text(spelling)
        kind = found.data_type
        if kind not in (DataType.VARCHAR, DataType.JSON, DataType.ARRAY):
            return found
        if dimension := self.vectors.dimension(is_list=kind is DataType.ARRAY):
            return ColumnType(DataType.FLOAT_VECTOR, dimension, note=self.vectors.guess())
        if objection := self.vectors.objection(is_nested=kind is not DataType.VARCHAR):
            word = "text" if kind is DataType.VARCHAR else kind.name
            return found._replace(note=f"{self.name} is {word}, not vectors: {objection}")
        return found

    def _found_in_text(self, spelling: ParseConventions) -> ColumnType:
        if not self.has_text:
            return ColumnType(DataType.VARCHAR)
        for kind in (DataType.BOOL, DataType.INT64, DataType.DOUBLE, DataType.TIMESTAMPTZ):
            if self._fits(_way(kind, spelling)):
                return self._convert(kind, spelling)
        if self._fits((DataType.JSON, ParseConventions())):
            return self._convert(DataType.JSON, spelling)
        if self._first_masked and not self.is_verbatim:
            note = f"{self.name} keeps its apostrophes, which may only mask formulas: {self._first_masked}"
            return ColumnType(DataType.VARCHAR, note=warning(note))
        return ColumnType(DataType.VARCHAR, note=self._near_miss(spelling))

    def _convert(self, kind: DataType, spelling: ParseConventions) -> ColumnType:
        """Return `kind`, which all strings fit, with a note on every guess; or VARCHAR if `kind` would lose data."""
        loss, doubt = self._lossy.loss(kind, spelling), self.doubt(DataType.DOUBLE if kind.is_number else kind)
        if doubt is not None and self.is_verbatim and kind is DataType.TIMESTAMPTZ:
            loss = f"{doubt}, which can be read in two ways"
        if loss:
            return ColumnType(DataType.VARCHAR, note=f"{self.name} is text, not {kind.name}: {loss}")
        guesses = self._lossy.guesses(kind)
        if kind.is_number and _DATE_NAME.search(self.name) and all(map(_DATE_SERIAL.fullmatch, self.examples)):
            guesses.append(f"{self.examples[0]} stays a number, but may be a date that a spreadsheet saved as a serial")
        if doubt is not None and (kind is DataType.TIMESTAMPTZ or "," in doubt.value or spelling.decimal == ","):
            read = convert(kind, pa.array([doubt.value], pa.large_string()), spelling).values[0].as_py()
            guesses.append(f"{doubt}, which is read as {read}")
        return ColumnType(kind, note=f"{self.name}: {'; '.join(guesses)}" if guesses else "")

    def _near_miss(self, spelling: ParseConventions) -> str:
        for kind, word in ((DataType.DOUBLE, "numbers"), (DataType.TIMESTAMPTZ, "times")):
            count, first = self.wrong[_way(kind, spelling)]
            if first is not None and 2 * count <= self.count:
                return f"{self.name} is text, not {word}: line {first.line} has {first.value[:40]!r}"
        if self._first_error_cell is not None:
            return f"{self.name} is text, and {self._first_error_cell}, which is a spreadsheet's error"
        if 2 * self._quantity_count >= self.count:
            return f"{self.name} is text, not numbers, so it sorts and filters as text: {self._first_quantity}"
        return ""

    def _found_typed(self, spelling: ParseConventions) -> ColumnType:
        kinds = {_kind_of(one) for one in self.types}
        if self._has_long_decimals and kinds <= {DataType.INT64, DataType.DOUBLE}:
            note = f"{self.name} has numbers, but as texts: a DOUBLE would round them"
            return ColumnType(DataType.VARCHAR, note=note)
        if kinds == {DataType.INT64, DataType.DOUBLE} and self._largest_integer <= _DOUBLE_EXACT_MAX:
            return ColumnType(DataType.DOUBLE)
        if len(kinds) > 1 or self._has_scalar_documents:
            return ColumnType(DataType.JSON, note=f"{self.name} has values of several types")
        (kind,) = kinds
        if kind is DataType.INT64 and self.is_beyond:
            return ColumnType(DataType.VARCHAR, note=f"{self.name} is text: it has numbers beyond INT64")
        if kind is DataType.DOUBLE and self.are_whole and KEY_NAME.fullmatch(self.name):
            return ColumnType(DataType.INT64)
        if kind is DataType.VARCHAR and self.has_text:
            # Typed formats have numbers, but often no timestamps.
            if self._fits(_way(DataType.TIMESTAMPTZ, spelling)):
                return self._convert(DataType.TIMESTAMPTZ, spelling)
            if not self.has_strings and self._fits((DataType.JSON, ParseConventions())):
                return self._convert(DataType.JSON, spelling)
            are_numbers = self._fits(_way(DataType.DOUBLE, spelling))
            note = f"{self.name} has numbers, but as texts" if are_numbers else self._near_miss(spelling)
            return ColumnType(kind, note=note)
        if kind is not DataType.ARRAY:
            return ColumnType(kind)
        elements = {_kind_of(one.value_type) for one in self.types} - {DataType.NONE}
        if elements == {DataType.INT64, DataType.DOUBLE} and self._largest_integer <= _DOUBLE_EXACT_MAX:
            elements = {DataType.DOUBLE}
        element = elements.pop() if len(elements) == 1 else DataType.JSON
        if element not in _ELEMENTS or self.is_beyond or max(self.widths, default=0) > 4096:
            return ColumnType(DataType.JSON)
        return ColumnType(DataType.ARRAY, element=element)


def _find_first(texts: pa.Array, lines: npt.NDArray[np.int64], pattern: str) -> AmbiguousValue | None:
    position = pc.index(pc.match_substring_regex(texts, pattern), True).as_py()
    return AmbiguousValue(int(lines[position]), texts[position].as_py()) if position >= 0 else None


def _has_match(texts: pa.Array, pattern: str) -> bool:
    return bool(pc.any(pc.match_substring_regex(texts, pattern)).as_py())


def _spread(values: pa.Array) -> pa.Array:
    """Return a chunk's share of the sample."""
    return values[:: -(-len(values) // _SAMPLE_TEXTS_PER_CHUNK)]


def _has_nested_strings(kind: pa.DataType) -> bool:
    children = (kind.field(index).type for index in range(kind.num_fields))
    return any(child in (pa.string(), pa.large_string()) or _has_nested_strings(child) for child in children)


def _are_whole(floats: pa.Array) -> bool:
    numbers = floats.to_numpy()
    return bool(((np.floor(numbers) == numbers) & (np.abs(numbers) < 2.0**63)).all())


def _way(kind: DataType, spelling: ParseConventions) -> Interpretation:
    if kind is DataType.TIMESTAMPTZ:
        return kind, ParseConventions(dates=spelling.dates)
    return kind, ParseConventions() if kind is DataType.BOOL else ParseConventions(spelling.decimal)


def _kind_of(kind: pa.DataType) -> DataType:
    """Return the field type for one of the Arrow types that `typed_columns` produces."""
    if pa.types.is_null(kind):
        return DataType.NONE
    if pa.types.is_boolean(kind):
        return DataType.BOOL
    if pa.types.is_integer(kind):
        return DataType.INT64
    if pa.types.is_floating(kind) or pa.types.is_decimal(kind):
        return DataType.DOUBLE
    if pa.types.is_timestamp(kind):
        return DataType.TIMESTAMPTZ
    if pa.types.is_large_list(kind):
        return DataType.ARRAY
    if pa.types.is_struct(kind):
        return DataType.SPARSE_FLOAT_VECTOR
    return DataType.VARCHAR if pa.types.is_large_string(kind) or pa.types.is_string(kind) else DataType.JSON


def _shown(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def choose_spelling(columns: Iterable[ColumnSurvey], requested: Sequence[str]) -> ParseConventions:
    """Return the decimal mark among the user's options (`requested`), if any, and their date order or the table's.

    Raises UnreadableError, naming a value, if the date order is ambiguous.
    """
    seen = [column for column in columns if not column.is_verbatim]
    votes = Counter(vote.dates for column in seen if (vote := column.vote(DataType.TIMESTAMPTZ)))
    order = next((one for one in _ORDERS if one in requested), None)
    for column in seen if order is None and not votes else ():
        if doubt := column.doubt(DataType.TIMESTAMPTZ):
            raise refuse_ambiguous(column.name, doubt, "dates", _ORDERS)
    decimal = next((mark for mark in DECIMAL_MARKS if mark in requested), "")
    return ParseConventions(decimal, order or max(_ORDERS, key=votes.__getitem__))


def refuse_ambiguous(column: str, doubt: AmbiguousValue, option: str, choices: Sequence[str]) -> UnreadableError:
    """Return the error that asks for one of two values of an option."""
    problem = f"line {doubt.line}, column {column}: {doubt.value!r} can be read in two ways, and nothing else decides"
    one, other = (Option(option, str(choice)) for choice in choices)
    return UnreadableError(Note(problem, Advice(". Pass ", one, " or ", other)))
