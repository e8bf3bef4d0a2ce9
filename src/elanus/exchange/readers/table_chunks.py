"""Cuts a grid of cells into chunks of columns, by its layout.

No row below the header is dropped on a guess. One that does not match the header is an error with its line number, and
its cells are never shifted to fit. Whatever is skipped is reported, except for empty rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.counts import count_of
from elanus.exchange.notes import Note, Option, warning
from elanus.exchange.values.totals import adds_up, is_labelled_total, list_amounts
from elanus.exchange.values.value_parsing import trim

EMPTY_STRING: Final = "\ud800"
"""Marks a quoted empty cell in a verbatim file. No decoded text contains this character."""
COMMENT_STARTS: Final = ("#", "```")
"""A Markdown code fence counts as a comment."""
_CELLS_SHOWN_CHARACTERS: Final = 80


class Block(NamedTuple):
    """Consecutive rows of cells, and the line on which each starts."""

    lines: npt.NDArray[np.int64]
    rows: Sequence[Sequence[str]]


class RowFault(NamedTuple):
    """A row that cannot be imported. `column` is empty if the whole row is wrong; `cells` are its original values.

    A table in memory has no `file`, and its `line` is the row's position, from 0.
    """

    file: str
    line: int
    column: str
    problem: str
    cells: tuple[str, ...]

    def describe(self) -> Note:
        """Return the place and the problem, which may name options."""
        where = f", column {self.column}" if self.column else ""
        row = f"{self.file}, line {self.line}" if self.file else f"row {self.line}"
        return Note(f"{row}{where}: ", self.problem)

    def __str__(self) -> str:
        return str(self.describe())


class TableChunk(NamedTuple):
    """A chunk of a file: columns by name, each row's line number, and the malformed rows."""

    columns: Mapping[str, pa.Array]
    lines: npt.NDArray[np.int64]
    faults: tuple[RowFault, ...] = ()
    is_verbatim: bool = False
    """The cells are as `elanus export` wrote them: not trimmed, formulas masked, and an empty string is not null."""
    unsupported: Mapping[str, str] = {}
    """The columns that no field type can hold, each with the reason. They are not in `columns`."""
    is_literal: bool = False
    """The values are from memory, in the types of `memory_tables`, and are never parsed."""
    vectors: Mapping[str, pa.Array] = {}
    """The numbers of those `columns` whose strings `parse_plain_vectors` reads, so that nothing parses them again."""


class Layout(NamedTuple):
    """A table's column names, the line from which its rows come, and notes on what was skipped above."""

    names: tuple[str, ...]
    first_line: int
    notes: tuple[str, ...] = ()
    is_verbatim: bool = False
    remark_count: int = 0
    """How many of the last columns are beside the header. Only a sheet, or a file that is as rectangular, has them."""
    units_line: int = 0
    """The line of a first row that looks like units, and is therefore invalid."""

    @property
    def width(self) -> int:
        """The number of columns below the header's cells."""
        return len(self.names) - self.remark_count


def show_cells(cells: Iterable[str | None]) -> str:
    """Return the beginning of a row, for a note."""
    return " | ".join(filter(None, cells))[:_CELLS_SHOWN_CHARACTERS]


def split_chunks(
    file: str, read_blocks: Callable[[], Iterable[Block]], layout: Layout, note: Callable[[str], None]
) -> Iterator[TableChunk]:
    """Yield the rows below the header as chunks. Only a last row of totals makes it read the blocks again."""
    cutter = _ChunkCutter(file, layout)
    held: TableChunk | None = None
    for chunk in cutter.cut(read_blocks()):
        if held is not None:
            yield held
        held = chunk
    for text in cutter.describe_skipped():
        note(text)
    if held is not None:
        again = _ChunkCutter(file, layout).cut(read_blocks())
        yield held if layout.is_verbatim else _without_total(file, held, again, layout, note)


class _ChunkCutter:
    """Converts the blocks of one reading, and counts the rows that it skips."""

    def __init__(self, file: str, layout: Layout) -> None:
        self._file = file
        self._layout = layout
        self._skipped: dict[str, tuple[int, str]] = {}
        """By the reason, their number and the first of them."""

    def cut(self, blocks: Iterable[Block]) -> Iterator[TableChunk]:
        """Yield the chunks that have rows or faults."""
        for block in blocks:
            begin = int(np.searchsorted(block.lines, self._layout.first_line))
            chunk = self._convert(Block(block.lines[begin:], block.rows[begin:]))
            if len(chunk.lines) or chunk.faults:
                yield chunk

    def describe_skipped(self) -> Iterator[str]:
        """Yield a warning for each reason to skip rows."""
        for reason, (count, first) in self._skipped.items():
            yield warning(f"skipped {reason}: {count_of(count, 'row')}, of which {first}")

    def _convert(self, block: Block) -> TableChunk:
        layout = self._layout
        faults: list[RowFault] = []
        if layout.remark_count or layout.units_line in block.lines or set(map(len, block.rows)) - {layout.width}:
            block = self._fit(block, faults)
        columns = zip(*block.rows, strict=True) if block.rows else ((),) * len(layout.names)
        texts = [_verbatim(one) if layout.is_verbatim else trim(pa.array(one, pa.large_string())) for one in columns]
        is_filled = np.logical_or.reduce([np.asarray(text.is_valid()) for text in texts])
        if not is_filled.all():
            texts = [text.filter(pa.array(is_filled)) for text in texts]
        named = dict(zip(layout.names, texts, strict=True))
        for name in layout.names[layout.width :]:
            if named[name].null_count == len(named[name]):
                del named[name]
        return TableChunk(named, block.lines[is_filled], tuple(faults), layout.is_verbatim)

    def _fit(self, block: Block, faults: list[RowFault]) -> Block:
        """Return the rows that fit the header, with a cell for each name. Append the invalid ones to `faults`."""
        width, full_width = self._layout.width, len(self._layout.names)
        lines: list[int] = []
        rows: list[Sequence[str]] = []
        for line, cells in zip(block.lines.tolist(), block.rows, strict=True):
            has_values, has_remarks = any(map(str.strip, cells[:width])), any(cells[width:])
            if not (has_values or has_remarks):
                continue
            if len(cells) == 1 < width and cells[0].startswith(COMMENT_STARTS):
                self._skip("as comments", line, cells)
            elif len(cells) < width or (has_remarks and len(cells) != full_width):
                problem = f"the row has {len(cells)} values, and the header {width}"
                faults.append(
                    RowFault(self._file, line, "", problem, tuple("" if one == EMPTY_STRING else one for one in cells))
                )
            elif line == self._layout.units_line:
                faults.append(RowFault(self._file, line, "", self._describe_units(), tuple(cells)))
            elif not has_values:
                self._skip("beside the table", line, cells)
            else:
                lines.append(line)
                rows.append(cells if has_remarks else [*cells[:width], *[""] * (full_width - width)])
        return Block(np.array(lines, np.int64), rows)

    def _skip(self, reason: str, line: int, cells: Sequence[str]) -> None:
        count, first = self._skipped.get(reason) or (0, f"line {line} has {show_cells(cells)}")
        self._skipped[reason] = count + 1, first

    def _describe_units(self) -> Note:
        header_line = self._layout.first_line - 1
        return Note(
            "the row has only words, where the others have values. If those are units, pass ",
            Option("header", f"{header_line}-{self._layout.units_line}"),
            ", and if it is a row, ",
            Option("header", str(header_line)),
        )


def _verbatim(cells: Sequence[str]) -> pa.Array:
    return pa.array(["" if cell == EMPTY_STRING else cell or None for cell in cells], pa.large_string())


def _without_total(
    file: str, chunk: TableChunk, chunks: Iterable[TableChunk], layout: Layout, note: Callable[[str], None]
) -> TableChunk:
    """Skip the last row of the last chunk if it is the total of the `chunks`. One that only looks so is invalid."""
    if not len(chunk.lines):
        return chunk
    line, last = int(chunk.lines[-1]), {name: column[-1].as_py() for name, column in chunk.columns.items()}
    cells = list(last.values())
    if not is_labelled_total(cells[: layout.width]):
        return chunk
    if not (amounts := list_amounts(last)):
        note(warning(f"line {line} is imported as a row, since it has no number of a total: {show_cells(cells)}"))
        return chunk
    rest = chunk._replace(columns={name: column[:-1] for name, column in chunk.columns.items()}, lines=chunk.lines[:-1])
    above = (
        {name: one.columns[name].filter(one.lines < line) for name in amounts.keys() & one.columns} for one in chunks
    )
    if adds_up(amounts, above):
        note(warning(f"skipped below the table: {show_cells(cells)}"))
        return rest
    problem = (
        "the row looks like a total, but has no sum or mean of those above; delete it, or move it up if it is a row"
    )
    return rest._replace(faults=(*chunk.faults, RowFault(file, line, "", problem, tuple(one or "" for one in cells))))
