"""Splits sections into passages that fit the model, at places that an edit elsewhere does not move.

Filling each passage to the limit would shift every later cut when a paragraph is added, and all those passages would
be embedded again. So a text that is too long is cut at its strongest break, and among equals at the one whose next
piece has the lowest hash (content-defined chunking).
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from itertools import islice, pairwise
from math import ceil
from typing import Final, NamedTuple

import numpy as np

from elanus.exchange.documents.sections import Line, Section
from elanus.exchange.documents.token_budget import TokenBudget

HEADING_SEPARATOR: Final = " > "
_HEADING_SHARE_MAX: Final = 1 / 4
_TABLE_HEADER_SHARE_MAX: Final = 1 / 2
_PASSAGE_SHARE_MIN: Final = 1 / 6
"""Of the capacity. A cut leaves at least this much on both sides, if it can."""
_PIECES_PER_CALL: Final = 1024
_SENTENCE_END: Final = re.compile(r"[.!?。！？।][\"'”’)\]]*$")
_SENTENCE_GAP: Final = re.compile(r"((?<=[^\s\d.]{2}[.!?।]) +(?=[^\sa-z])|(?<=[。！？])(?=\w))")
_BLOCK: Final = re.compile(r".{1,16384}(?:\s|\Z)|.{16384}", re.DOTALL)
"""What the library splits at once. Its time grows with the square of a word's length."""
_ITEM_START: Final = re.compile(r"\s*([-*+•|]|\d+[.)])\s")
_TABLE_RULE: Final = re.compile(r"[\s>]*+(?=.*\|)\|?(?>\s*+:?-++:?\s*+(?:\||$))++")
"""The line below the header of a Markdown table."""


class Passage(NamedTuple):
    """`text` is what the model reads: the `heading`, an empty line and the body. `line` is where the body begins.

    A body that begins within a table comes after that table's header.
    """

    text: str
    heading: str
    page: int | None
    line: int | None


class _Break(IntEnum):
    """What precedes a piece, from the best place for a cut to the worst."""

    PARAGRAPH = 0
    LEAD_IN = 1
    """An empty line after a colon, which announces what follows."""
    ITEM = 2
    """A line end after a sentence, or before a list item or a table row."""
    SENTENCE = 3
    LINE = 4
    WORD = 5


class _Piece(NamedTuple):
    """The part of a sentence that is on one line, which is never cut. `gap` is the white space before it."""

    gap: str
    text: str
    line: int | None
    strength: _Break
    header: str = ""
    """The first line of the table that it is in, with its line end."""


def split_section(section: Section, budget: TokenBudget, *, repeats_headers: bool = True) -> Iterator[Passage]:
    """Yield passages that together have all of the section's text, each under its heading."""
    heading, lines = _fit_heading(section, budget)
    prefix = f"{heading}\n\n" if heading else ""
    capacity = budget.capacity - budget.size(prefix)
    headers = _find_table_headers(lines, _TABLE_HEADER_SHARE_MAX * capacity, budget) if repeats_headers else {}
    measured = list(_measure_pieces(_split_lines(lines, headers), capacity, budget))
    pieces = [piece for piece, _ in measured]
    offsets = np.cumsum([0, *(tokens for _, tokens in measured)])
    ranks = np.array([piece.strength << 32 | zlib.crc32(piece.text.encode()) for piece in pieces], np.int64)
    pending = [(0, len(pieces))] if pieces else []
    while pending:
        start, stop = pending.pop()
        if offsets[stop] - offsets[start] <= capacity:
            first, *rest = pieces[start:stop]
            text = prefix + first.header + first.text + "".join(piece.gap + piece.text for piece in rest)
            # The sum leaves out the header and the gaps, which are tokens for some models.
            if stop - start == 1 or budget.size(text) <= budget.capacity:
                yield Passage(text, heading, section.page, first.line)
                continue
        cut = _choose_cut(offsets, ranks, start, stop, _PASSAGE_SHARE_MIN * capacity)
        pending += [(cut, stop), (start, cut)]


def _fit_heading(section: Section, budget: TokenBudget) -> tuple[str, Sequence[Line]]:
    """Return the title with the innermost headings that leave room for a body, and the lines.

    An innermost heading that has to be shortened also becomes a line.
    """
    tokens_max = max(1, int(_HEADING_SHARE_MAX * budget.capacity))
    first_line = next((line for line in section.lines if line.text), None)
    if not section.headings or first_line is None:
        return "", section.lines
    title, *inner = section.headings
    for first in range(max(1, len(inner))):
        heading = HEADING_SEPARATOR.join([title, *inner[first:]])
        if budget.size(heading) <= tokens_max:
            return heading, section.lines
    parts = [title, *inner[-1:]]
    shortened = [next(_split_words(part, max(1, tokens_max // len(parts)), budget))[1] for part in parts]
    if shortened[-1] == parts[-1]:
        return HEADING_SEPARATOR.join(shortened), section.lines
    return HEADING_SEPARATOR.join(shortened), [Line(parts[-1], first_line.number), *section.lines]


def _find_table_headers(lines: Sequence[Line], tokens_max: float, budget: TokenBudget) -> dict[int, str]:
    """Return the header to repeat for each further line of a table, by the line's index."""
    headers = {}
    header = ""
    for index, (above, line) in enumerate(pairwise(lines), 1):
        if "|" not in line.text:
            header = ""
        elif not header and "|" in above.text and _TABLE_RULE.fullmatch(line.text):
            is_useful = any(map(str.isalnum, above.text)) and budget.size(above.text) <= tokens_max
            header = f"{above.text}\n" if is_useful else ""
        if header:
            headers[index] = header
    return headers


def _split_lines(lines: Sequence[Line], headers: Mapping[int, str]) -> Iterator[_Piece]:
    previous, gap = "", "\n"
    is_code = False
    for index, line in enumerate(lines):
        if not line.text:
            gap = "\n\n"
            continue
        strength = _classify_break(previous, gap, line.text)
        if is_code:
            yield _Piece(gap, line.text, line.number, _Break.LINE if gap == "\n" else _Break.ITEM)
        else:
            header = headers.get(index, "")
            if header:  # A header stays with its rule and its first row.
                strength = _Break.ITEM if index - 2 in headers else _Break.WORD
            first, *rest = _SENTENCE_GAP.split(line.text)
            yield _Piece(gap, first, line.number, strength, header)
            for space, sentence in zip(rest[::2], rest[1::2], strict=True):
                yield _Piece(space, sentence, line.number, _Break.SENTENCE, header)
        if line.text.lstrip().startswith("```") and line.text.count("```") == 1:
            is_code = not is_code
        previous, gap = line.text, "\n"


def _measure_pieces(pieces: Iterator[_Piece], capacity: int, budget: TokenBudget) -> Iterator[tuple[_Piece, int]]:
    """Yield each piece with its tokens. One that would nearly fill a passage is divided."""
    measure_header = lru_cache(maxsize=1)(budget.size)
    while batch := list(islice(pieces, _PIECES_PER_CALL)):
        for piece, tokens in zip(batch, budget.measure([piece.text for piece in batch]), strict=True):
            free = capacity - measure_header(piece.header) if piece.header else capacity
            if tokens < (1 - _PASSAGE_SHARE_MIN) * free:
                yield piece, tokens
                continue
            end = 0
            for offset, text in _split_words(piece.text, max(1, free // 2), budget):
                part = piece._replace(gap=piece.text[end:offset], strength=_Break.WORD) if end else piece
                yield part._replace(text=text), budget.size(text)
                end = offset + len(text)


def _classify_break(previous: str, gap: str, text: str) -> _Break:
    if gap != "\n":
        return _Break.LEAD_IN if previous.endswith(":") else _Break.PARAGRAPH
    if _SENTENCE_END.search(previous[-8:]) or _ITEM_START.match(text):
        return _Break.ITEM
    return _Break.LINE


def _split_words(text: str, tokens_max: int, budget: TokenBudget) -> Iterator[tuple[int, str]]:
    """Split at Unicode's boundaries of sentences, or else of words or characters. Yield each part with its offset."""
    from semantic_text_splitter import TextSplitter

    size = budget.size(text)
    if size <= tokens_max or len(text) == 1:
        yield 0, text
        return
    # The library counts characters here: with a callback, it would tokenize each part dozens of times.
    characters_max = ceil(len(text) / ceil(size / tokens_max))
    for block in _BLOCK.finditer(text):
        for offset, part in TextSplitter(characters_max).chunk_indices(block[0]):
            for inner_offset, inner_part in _split_words(part, tokens_max, budget):
                yield block.start() + offset + inner_offset, inner_part


def _choose_cut(offsets: np.ndarray, ranks: np.ndarray, start: int, stop: int, tokens_min: float) -> int:
    """Return the piece before which [start, stop) is cut. `offsets` has the tokens before each piece."""
    first = max(start + 1, int(np.searchsorted(offsets, offsets[start] + tokens_min)))
    end = min(stop, int(np.searchsorted(offsets, offsets[stop] - tokens_min, side="right")))
    if first >= end:
        first, end = start + 1, stop
    best = np.flatnonzero(ranks[first:end] == ranks[first:end].min())
    return first + int(best[len(best) // 2])  # The middle one of repeated lines keeps the recursion shallow.
