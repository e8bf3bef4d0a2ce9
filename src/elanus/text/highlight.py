"""Highlighting: fragments of a text with the query's words wrapped in tags.

Adjacent matches are merged into one highlight. A fragment starts `fragment_offset` characters before a highlight and is
`fragment_size` long, or longer if a highlight ends later. It includes the highlights that start within it; the next one
starts a new fragment.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.limits import MIB, OUTPUT_BYTES_MAX
from elanus.base.parse_int import parse_int64
from elanus.model.errors import BadParameterError
from elanus.text.splitting import character_starts
from elanus.text.tokens import Tokens

_QUERY_TYPES: Final = ("TextMatch",)


class HighlightQuery(msgspec.Struct, frozen=True):
    """Highlights the words of `text` in `field`."""

    field: str
    text: str


class HighlightOptions(msgspec.Struct, frozen=True):
    """Highlighting options.

    `marks_search_text` also highlights the words of a full-text search. Successive highlights cycle through the tags.
    """

    queries: tuple[HighlightQuery, ...] = ()
    marks_search_text: bool = False
    pre_tags: tuple[str, ...] = ("<em>",)
    post_tags: tuple[str, ...] = ("</em>",)
    fragment_offset: int = 0
    fragment_size: int = 100
    fragment_count_max: int = 5


def parse_highlight_options(params: Mapping[str, str]) -> HighlightOptions:
    """Parse the parameters of a lexical highlighter. Raises BadParameterError if they are invalid."""
    marks = params.get("highlight_search_text", "false")
    if marks.lower() not in ("true", "false", "1", "0", "t", "f"):
        raise BadParameterError(f"unmarshal highlight_search_text as bool failed: {marks}")
    return HighlightOptions(
        tuple(_query(one) for one in _list(params, "highlight_query", [], "highlight queries as json array")),
        marks.lower() in ("true", "1", "t"),
        _tags(params, "pre_tags", "<em>"),
        _tags(params, "post_tags", "</em>"),
        _integer(params, "fragment_offset", 0, least=0),
        _integer(params, "fragment_size", 100, least=1),
        _integer(params, "num_of_fragments", 5, least=0),
    )


def _list(params: Mapping[str, str], key: str, default: list[Any], what: str) -> list[Any]:
    try:
        return msgspec.json.decode(params[key], type=list[Any]) if key in params else default
    except (msgspec.DecodeError, RecursionError) as error:
        raise BadParameterError(f"unmarshal {what} failed: {error}") from None


def _tags(params: Mapping[str, str], key: str, default: str) -> tuple[str, ...]:
    tags = _list(params, key, [default], f"{key} as string array")
    if not tags:
        raise BadParameterError(f"{key} cannot be empty list")
    if not all(isinstance(tag, str) for tag in tags):
        raise BadParameterError(f"unmarshal {key} as string array failed: {params[key]}")
    return tuple(tags)


def _integer(params: Mapping[str, str], key: str, default: int, *, least: int) -> int:
    text = params.get(key, str(default))
    number = parse_int64(text)
    if number is None or number < least:
        raise BadParameterError(f"invalid {key}: {text}")
    return number


def _query(described: object) -> HighlightQuery:
    wrong = "unmarshal highlight queries failed: "
    if not isinstance(described, dict):
        raise BadParameterError(f"{wrong}item in array is not json object")
    for key in ("text", "type", "field"):
        if key not in described:
            raise BadParameterError(f"{wrong}must set `{key}` in query")
        if not isinstance(described[key], str):
            raise BadParameterError(f"{wrong}`{key}` must be string")
    if described["type"] not in _QUERY_TYPES:
        raise BadParameterError(f"{wrong}invalid highlight query type: {described['type']}")
    return HighlightQuery(described["field"], described["text"])


# --- fragments ------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class _Span:
    """A range of characters [start, end)."""

    start: int
    end: int


def highlight_fragments(
    texts: pa.Array,
    tokens: Tokens,
    requested: Sequence[Collection[str]],
    how: HighlightOptions,
    always: Collection[str] = (),
) -> list[list[str]]:
    """Return each text's fragments, highlighting its `tokens` whose terms are in its `requested` set or in `always`."""
    terms = tokens.terms.to_pylist()
    is_common = [term in always for term in terms]
    numbers = tokens.term_numbers.tolist()
    found = []
    free, tag_length = OUTPUT_BYTES_MAX, max(map(len, how.pre_tags)) + max(map(len, how.post_tags))
    for row, text in enumerate(texts.to_pylist()):
        first, last = int(tokens.offsets[row]), int(tokens.offsets[row + 1])
        own = requested[row]
        hits = [at for at in range(first, last) if is_common[numbers[at]] or terms[numbers[at]] in own]
        characters = _character_numbers(text)
        spans = zip(characters[tokens.starts[hits]].tolist(), characters[tokens.ends[hits]].tolist(), strict=True)
        fragments = _fragments(deque(_merge_spans(spans)), how)
        free -= sum(min(span.end, len(text)) - span.start + len(marks) * tag_length for span, marks in fragments)
        if free < 0:
            raise BadParameterError(
                f"the highlights would exceed {OUTPUT_BYTES_MAX // MIB} MiB: "
                "use shorter tags, or fewer or smaller fragments"
            )
        found.append([_render_fragment(text, span, marks, how) for span, marks in fragments])
    return found


def _character_numbers(text: str) -> np.ndarray:
    """Map the byte offset of each character to its index, and the end of the text to the character count."""
    encoded = np.frombuffer(text.encode(), np.uint8)
    starts = character_starts(encoded)
    numbers = np.zeros(len(encoded) + 1, np.int64)
    numbers[starts] = np.arange(len(starts))
    numbers[-1] = len(starts)
    return numbers


def _merge_spans(spans: Iterable[tuple[int, int]]) -> list[_Span]:
    """Sort the spans and merge those that touch or overlap."""
    joined: list[_Span] = []
    for start, end in sorted(spans):
        if joined and start <= joined[-1].end:
            joined[-1] = _Span(joined[-1].start, max(end, joined[-1].end))
        else:
            joined.append(_Span(start, end))
    return joined


def _fragments(spans: deque[_Span], how: HighlightOptions) -> list[tuple[_Span, list[_Span]]]:
    """Return each fragment's extent and the marks in it."""
    fragments: list[tuple[_Span, list[_Span]]] = []
    while spans and len(fragments) < how.fragment_count_max:
        start = max(0, spans[0].start - how.fragment_offset)
        end = start + how.fragment_size
        inside: list[_Span] = []
        while spans and (not inside or spans[0].start <= end):
            inside.append(spans.popleft())
            end = max(end, inside[-1].end)
        fragments.append((_Span(start, end), inside))
    return fragments


def _render_fragment(text: str, fragment: _Span, marks: Sequence[_Span], how: HighlightOptions) -> str:
    parts, at = [], fragment.start
    for number, mark in enumerate(marks):
        before, after = how.pre_tags[number % len(how.pre_tags)], how.post_tags[number % len(how.post_tags)]
        parts += [text[at : mark.start], before, text[mark.start : mark.end], after]
        at = mark.end
    return "".join([*parts, text[at : fragment.end]])
