"""Reads delimited text files (CSV, TSV): detects the encoding and separator, and tracks each row's line number."""

from __future__ import annotations

import codecs
import csv
import gzip
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from io import StringIO, TextIOWrapper
from itertools import islice
from typing import Any, BinaryIO, Final, Literal, NamedTuple, cast

import numpy as np
import numpy.typing as npt

from elanus.base.limits import MIB
from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import Note, NoteKind, Option
from elanus.exchange.readers.legacy_encodings import guess_encoding
from elanus.exchange.readers.table_detection import EMPTY_STRING, SAMPLE_ROWS, Block
from elanus.rows.csv_escapes import BACKSLASH_ADVICE, has_backslash_escapes

VALUE_BYTES_MAX: Final = 16 * MIB
"""Size limit of a value. Without it, an unclosed quote would swallow the rest of the file."""
BLOCK_ROWS: Final = 4096
JOINED_LINES_MIN: Final = 10
"""A value with so many lines of the table's own shape may be rows between two stray quotes."""
_SAMPLE_BYTES: Final = 256 * 1024
_BLOCK_BYTES: Final = 4 * MIB
_UTF8_SHARE_MIN: Final = 0.2
"""If this share of the non-ASCII lines is valid UTF-8, that is no accident of another encoding."""
_SEPARATORS: Final = ",;\t|"
_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_BREAK: Final = re.compile(r"\r\n|\r|\n")
_EXPORTED_HEADER: Final = re.compile(r'"[\w$]+"(?:,"[\w$]+")+\n', re.ASCII)
_QUOTED: Final = re.compile(r'"[^"]*(?:""[^"]*)*"?')
_NON_ASCII_LINE: Final = re.compile(rb"(?:^|(?<=[\r\n]))[^\r\n\x80-\xff]*[\x80-\xff][^\r\n]*")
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


def open_bytes(path: str) -> BinaryIO:
    """Open a file for binary reading, decompressing it if it is gzipped."""
    file = open(path, "rb")  # noqa: SIM115 - the caller closes it
    is_packed = file.read(2) == b"\x1f\x8b"
    file.seek(0)
    return cast(BinaryIO, gzip.GzipFile(fileobj=file)) if is_packed else file


def find_encoding(path: str, fallback: str = "") -> str:
    """Detect the encoding: by the byte order mark, else UTF-8 if the whole file is valid, else `fallback` or a guess.

    Raises UnreadableError if only some lines are UTF-8.
    """
    with open_bytes(path) as file:
        head = file.read(_SAMPLE_BYTES)
        for mark, encoding in _MARKS:
            if head.startswith(mark):
                return encoding
        if head[:200].count(b"\0") > len(head[:200]) // 4:
            return "utf-16-le" if head[1:2] == b"\0" else "utf-16-be"
        decoder = codecs.getincrementaldecoder("utf-8")()
        file.seek(0)
        try:
            while block := file.read(_BLOCK_BYTES):
                decoder.decode(block)
            decoder.decode(b"", final=True)
            return "utf-8"
        except UnicodeDecodeError:
            if fallback:
                return fallback
            whole_lines = head[: head.rfind(b"\n") + 1] if file.tell() > len(block) else b""
            lines = _NON_ASCII_LINE.findall(whole_lines + block)
    utf8_count = sum(map(_is_utf8, lines))
    if utf8_count and _UTF8_SHARE_MIN * len(lines) <= utf8_count:
        raise UnreadableError(
            Note(
                f"{path}, line {_first_foreign_line(path)}: this line is not UTF-8, but other lines are. "
                "Save the whole file in one encoding, or name its ",
                Option("encoding"),
            )
        )
    return guess_encoding(b"\n".join(lines)[:_SAMPLE_BYTES])


def _is_utf8(line: bytes) -> bool:
    try:
        line.decode()
    except UnicodeDecodeError:
        return False
    return True


def _first_foreign_line(path: str) -> int:
    with open_bytes(path) as raw, TextIOWrapper(raw, "latin-1") as file:
        return next(number for number, line in enumerate(file, 1) if not _is_utf8(line.encode("latin-1")))


def find_dialect(path: str, encoding: str, separator: str) -> Dialect:
    """Detect the file's dialect, except for the options given. Raises UnreadableError if it cannot be decoded."""
    encoding = encoding or find_encoding(path)
    try:
        with open_bytes(path) as raw, TextIOWrapper(raw, encoding, newline="") as file:
            text = file.read(_SAMPLE_BYTES)
    except (UnicodeError, LookupError) as error:
        raise UnreadableError(
            Note(f"{path} cannot be read as {encoding}: {error}. Specify its ", Option("encoding"))
        ) from None
    if encoding == "utf-8-sig" and separator in ("", ",") and _EXPORTED_HEADER.match(text):
        return Dialect(encoding, ",", is_verbatim=True)
    csv.field_size_limit(VALUE_BYTES_MAX)
    hint = _HINT.match(text)
    separator = separator or (hint[1] if hint else _separator_of(text))
    has_quotes = separator != "\t" or _closes_quotes(text)
    has_backslashes = has_backslash_escapes(memoryview(text.encode()), separator)
    return Dialect(encoding, separator, has_quotes, hint is not None, has_backslashes=has_backslashes)


def _separator_of(text: str) -> str:
    """Return the separator that splits the most rows into the same number of values, more than one."""
    best = (0.0, 0)
    chosen = ","
    for separator in _SEPARATORS:
        rows = csv.reader(StringIO(text, newline=""), delimiter=separator, skipinitialspace=True)
        widths = Counter(len(row) for row in islice(rows, SAMPLE_ROWS) if any(row))
        wide = [(count / widths.total(), width) for width, count in widths.items() if width > 1]
        if wide and max(wide) > best:
            best, chosen = max(wide), separator
    return chosen


def _closes_quotes(text: str) -> bool:
    """Return whether the quotes in tab-separated text enclose values, as opposed to being literal."""
    try:
        list(csv.reader(StringIO(text[: text.rfind("\n") + 1], newline=""), delimiter="\t", strict=True))
    except csv.Error:
        return False
    return True


def blocks_of(path: str, dialect: Dialect) -> Iterator[Block]:
    """Yield all rows with their line numbers. Raises UnreadableError, naming the line, if parsing fails."""
    csv.field_size_limit(VALUE_BYTES_MAX)
    with _opened(path, dialect) as reader:
        line = 1
        try:
            if dialect.has_hint:
                next(reader)
                line = reader.line_num + 1
            while rows := list(islice(reader, BLOCK_ROWS)):
                yield Block(_lines(rows, line, reader.line_num), rows)
                line = reader.line_num + 1
        except csv.Error as error:
            advice = "A quote within a quoted value is written twice; one may be missing"
            if dialect.has_backslashes:
                advice = f"Its quotes are escaped with a backslash: {BACKSLASH_ADVICE}"
            raise UnreadableError(f"{path}, line {_last_line(path, dialect)}: {error}. {advice}") from None
        except UnicodeError as error:
            raise UnreadableError(
                Note(f"{path}, from line {line} on: {error}. Specify its ", Option("encoding"))
            ) from None


@contextmanager
def _opened(path: str, dialect: Dialect) -> Iterator[Any]:
    quoting: Literal[0, 3] = csv.QUOTE_MINIMAL if dialect.has_quotes else csv.QUOTE_NONE
    with open_bytes(path) as raw, TextIOWrapper(raw, dialect.encoding, newline="") as file:
        lines = _with_empty_strings_marked(file) if dialect.is_verbatim else file
        yield csv.reader(lines, delimiter=dialect.separator, quoting=quoting, skipinitialspace=True, strict=True)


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
    with _opened(path, dialect) as reader, suppress(csv.Error):
        for _ in reader:
            line = reader.line_num + 1
    return line
