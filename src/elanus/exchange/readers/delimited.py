"""Reads delimited text files (CSV, TSV): detects the separator, and tracks each row's line number."""

from __future__ import annotations

import csv
import re
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from io import StringIO, TextIOWrapper
from itertools import islice
from typing import Any, BinaryIO, Final, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from elanus.base.limits import MIB
from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import Note, NoteKind, Option
from elanus.exchange.readers.table_chunks import EMPTY_STRING, Block
from elanus.exchange.readers.table_detection import SAMPLE_ROWS, is_comment
from elanus.exchange.readers.text_encodings import open_bytes
from elanus.rows.csv_escapes import BACKSLASH_ADVICE, has_backslash_escapes

VALUE_BYTES_MAX: Final = 16 * MIB
"""Size limit of a value. Without it, an unclosed quote would swallow the rest of the file."""
BLOCK_ROWS: Final = 4096
BLOCK_BYTES: Final = 8 * MIB
"""A block ends soon after it has reached one of these two."""
JOINED_LINES_MIN: Final = 10
"""A value with so many lines of the table's own shape may be rows between two stray quotes."""
_SAMPLE_BYTES: Final = 256 * 1024
_SEPARATORS: Final = ",;\t|"
_FITTING_SHARE_MIN: Final = 0.5
_NON_DECIMAL_COMMA: Final = re.compile(r"(?<!\d),|,(?!\d)|,[^;\t|\r\n]*,")
"""A comma that is not between digits, or a second one before another separator."""
_BREAK: Final = re.compile(r"\r\n|\r|\n")
_EXPORTED_HEADER: Final = re.compile(r'"[\w$]+"(?:,"[\w$]+")*\n', re.ASCII)
_QUOTED: Final = re.compile(r'"[^"]*(?:""[^"]*)*"?')
_HINT: Final = re.compile(r'"?sep=(.)"?\s*', re.I)


class Dialect(NamedTuple):
    """The encoding, separator and quoting of a file. `has_hint` means that it starts with a `sep=` line."""

    encoding: str
    separator: str
    has_quotes: bool = True
    has_hint: bool = False
    is_verbatim: bool = False
    """The file is in the format of `elanus export`, which quotes every string and leaves nulls empty."""
    has_backslashes: bool = False
    """Its beginning has quotes that are escaped as by Spark."""


def find_dialect(path: str, encoding: str, separator: str, header_line: int = 0) -> Dialect:
    """Detect the file's dialect, unless the `separator` is given. Raises UnreadableError if that is ambiguous."""
    csv.field_size_limit(VALUE_BYTES_MAX)
    with _open_text(path, encoding) as file:
        head = "".join(islice(file, max(0, header_line - 1)))
        text = file.read(_SAMPLE_BYTES)
    if encoding == "utf-8-sig" and separator in ("", ",") and _EXPORTED_HEADER.match(text) and not head:
        return Dialect(encoding, ",", is_verbatim=True)
    hint = _HINT.match(head or text)
    separator = separator or (hint[1] if hint else _find_separator(path, text, starts_at_header=header_line > 0))
    has_quotes = separator != "\t" or _closes_quotes(path, encoding)
    has_backslashes = has_backslash_escapes(memoryview(text.encode()), separator)
    return Dialect(encoding, separator, has_quotes, hint is not None, has_backslashes=has_backslashes)


def _open_text(path: str, encoding: str) -> TextIOWrapper[BinaryIO]:
    return TextIOWrapper(open_bytes(path), encoding, newline="")


class _Split(NamedTuple):
    """How well a separator fits: the `share` of the rows that it splits into its most frequent `width` above 1."""

    share: float
    width: int
    splits_first_row: bool


def _find_separator(path: str, text: str, *, starts_at_header: bool) -> str:
    """Return the separator that fits the most rows. A file of one column gets one that splits none."""
    splits = {separator: _try_separator(text, separator) for separator in _SEPARATORS}
    best = max(splits, key=lambda separator: splits[separator][:2])
    if best == "," and not _NON_DECIMAL_COMMA.search(text):  # They may be decimal commas, without a header.
        best = next((other for other in _SEPARATORS[1:] if splits[other].share >= splits[best].share > 0), best)
    if not splits[best].share or splits[best].splits_first_row:
        return best
    fits = splits[best].share >= _FITTING_SHARE_MIN
    is_punctuation = not re.search(rf"{re.escape(best)}\S", text)
    if fits and not (is_punctuation or starts_at_header):
        return best
    unused = next((separator for separator, split in splits.items() if not split.share), "")
    if unused and (starts_at_header or (is_punctuation and not fits)):
        return unused
    raise UnreadableError(
        Note(
            f"{path}: {best!r} is in some rows, but not in the first. If it separates columns, pass ",
            Option("separator", best),
            ". If the file has one column, pass a character that it lacks, as in ",
            Option("separator", unused or "^"),
        )
    )


def _try_separator(text: str, separator: str) -> _Split:
    rows = csv.reader(StringIO(text, newline=""), delimiter=separator, skipinitialspace=True)
    widths = [len(row) for row in islice(rows, SAMPLE_ROWS) if any(row) and not (len(row) == 1 and is_comment(row))]
    counts = Counter(width for width in widths if width > 1)
    if not counts:
        return _Split(0.0, 1, splits_first_row=False)
    count, width = max((count, width) for width, count in counts.items())
    return _Split(count / len(widths), width, splits_first_row=widths[0] > 1)


def _closes_quotes(path: str, encoding: str) -> bool:
    """Return whether all quotes of a tab-separated file enclose values, as opposed to being literal."""
    with _open_text(path, encoding) as file:
        lines = (line for line in file if '"' in line)  # No other line begins or ends a quoted value.
        try:
            deque(csv.reader(lines, delimiter="\t", skipinitialspace=True, strict=True), maxlen=0)
        except csv.Error:
            return False
    return True


def blocks_of(path: str, dialect: Dialect, rows_max: int = BLOCK_ROWS) -> Iterator[Block]:
    """Yield all rows with their line numbers. Raises UnreadableError, naming the line, if parsing fails."""
    with _open_text(path, dialect.encoding) as file:
        reader, line = _read_rows(file, dialect), 1
        try:
            if dialect.has_hint:
                next(reader)
                line = reader.line_num + 1
            while rows := _take_block(reader, file.buffer, rows_max):
                yield Block(_lines(rows, line, reader.line_num), rows)
                line = reader.line_num + 1
        except csv.Error as error:
            advice = "A quote within a quoted value is written twice; one may be missing"
            if dialect.has_backslashes:
                advice = f"Its quotes are escaped with a backslash: {BACKSLASH_ADVICE}"
            raise UnreadableError(f"{path}, line {_last_line(path, dialect)}: {error}. {advice}") from None


def _take_block(reader: Iterator[list[str]], raw: BinaryIO, rows_max: int) -> list[list[str]]:
    rows: list[list[str]] = []
    end_offset = raw.tell() + BLOCK_BYTES
    while len(rows) < rows_max and raw.tell() < end_offset and (more := list(islice(reader, SAMPLE_ROWS))):
        rows += more
    return rows


def _read_rows(file: Iterable[str], dialect: Dialect) -> Any:
    quoting: Literal[0, 3] = csv.QUOTE_MINIMAL if dialect.has_quotes else csv.QUOTE_NONE
    lines = _with_empty_strings_marked(file) if dialect.is_verbatim else file
    return csv.reader(lines, delimiter=dialect.separator, quoting=quoting, skipinitialspace=True, strict=True)


def _with_empty_strings_marked(lines: Iterable[str]) -> Iterator[str]:
    """Put `EMPTY_STRING` into each quoted empty cell, which `csv` would not tell from an unquoted one."""
    opening = ""  # A quote, while a value continues from the previous line.

    def marked(cell: re.Match[str]) -> str:
        is_continued = bool(opening) and cell.start() == 0
        return f'"{EMPTY_STRING}"' if cell[0] == '""' and not is_continued else cell[0]

    for line in lines:
        yield _QUOTED.sub(marked, opening + line)[len(opening) :] if '""' in line else line
        if line.count('"') % 2:
            opening = "" if opening else '"'


def _lines(rows: Sequence[Sequence[str]], first: int, last: int) -> npt.NDArray[np.int64]:
    """Return the starting line of each row in lines `first` to `last`. Values may contain line breaks."""
    if last - first + 1 == len(rows):
        return np.arange(first, last + 1)
    heights = [1 + sum(len(_BREAK.findall(cell)) for cell in cells) for cells in rows]
    return first + np.concatenate(([0], np.cumsum(heights[:-1], dtype=np.int64)))


def note_joined_lines(
    blocks: Iterable[Block], separator: str, width: int, note: Callable[[str], None]
) -> Iterator[Block]:
    """Yield the blocks of a table of `width` columns. Report the first quoted value that seems to hold its rows."""
    is_done = width < 2
    for block in blocks:
        # The last row's height is unknown.
        tall = np.flatnonzero(np.diff(block.lines, append=block.lines[-1] + JOINED_LINES_MIN) >= JOINED_LINES_MIN)
        for row in () if is_done else tall.tolist():
            if count := _count_joined_lines(block.rows[row], separator, width):
                doubt = f"line {block.lines[row]} has a quoted value with {count:,} lines that look like rows"
                advice = "correct the stray quotes, or, if the value is right, save the table as JSON Lines or Parquet"
                note(Note(f"{doubt}; {advice}", kind=NoteKind.DOUBTFUL_ROWS))
                is_done = True
                break
        yield block


def _count_joined_lines(cells: Sequence[str], separator: str, width: int) -> int:
    """Return how many lines of one of the values have a row's separators, or 0 if there are only a few."""
    widths = {width, max(width, len(cells))}  # Each line may end in a separator.
    for cell in cells:
        if cell.count(separator) >= JOINED_LINES_MIN * (width - 1):
            count = sum(line.count(separator) + 1 in widths for line in _BREAK.split(cell))
            if count >= JOINED_LINES_MIN:
                return count
    return 0


def _last_line(path: str, dialect: Dialect) -> int:
    """Return the line on which the unparsable row starts."""
    line = 1
    with _open_text(path, dialect.encoding) as file, suppress(csv.Error):
        reader = _read_rows(file, dialect)
        for _ in reader:
            line = reader.line_num + 1
    return line
