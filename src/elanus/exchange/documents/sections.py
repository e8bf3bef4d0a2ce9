"""What every reader of a document returns: sections under the document's title, whose lines know their source."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from elanus.base.limits import MIB
from elanus.exchange.errors import UnreadableError

DOCUMENT_BYTES_MAX: Final = 16 * MIB
"""Size limit of a text file, and of the text in any other file."""
TITLE_CHARACTERS_MAX: Final = 200
NON_LETTERS: Final = re.compile(r"[\W\d_]+")
_SURROGATE_OR_NUL: Final = re.compile("[\0\ud800-\udfff]")
_SITE_NAME_START: Final = re.compile(r"\s+[-|–—·•»:]+\s")


class Line(NamedTuple):
    """A line of text. `number` is its line in the file, from 1, if the file has lines."""

    text: str
    number: int | None


class Section(NamedTuple):
    """The lines below a heading, or those of them that are on one page. `headings` begins with the title."""

    headings: tuple[str, ...]
    lines: Sequence[Line]
    page: int | None = None


class Document(NamedTuple):
    """A file's sections."""

    sections: list[Section]
    unread_pages: tuple[int, ...] = ()
    """The pages, from 1, that have no text, or much that cannot be decoded."""
    source_sections: list[Section] | None = None
    """A Markdown file as release 0.5.0 read it: with its HTML, and with TOML front matter as text."""
    front_matter: Section | None = None
    """The one of `sections` that has the searchable values of the front matter."""
    front_content: Section | None = None
    """The one that has the front matter's other prose, if that is more than the body's."""
    unread_keys: tuple[str, ...] = ()
    """Otherwise, the keys that have it."""


class Heading(NamedTuple):
    """A heading that takes up the lines [start, stop) of a text. The title has level 0."""

    level: int
    title: str
    start: int
    stop: int


def normalize(text: str) -> str:
    """Return the one form that all ways of saving a text share."""
    text = _SURROGATE_OR_NUL.sub("\ufffd", text)
    return unicodedata.normalize("NFC", text.replace("\r\n", "\n").replace("\r", "\n"))


def check_text_size(size_bytes: int) -> None:
    """Raise UnreadableError if a file has yielded too much text."""
    if size_bytes > DOCUMENT_BYTES_MAX:
        raise UnreadableError(f"its text is larger than {DOCUMENT_BYTES_MAX // MIB} MiB; split it")


def number_lines(text: str) -> list[Line]:
    """Return the lines of a normalized text."""
    return [Line(line.rstrip(), number) for number, line in enumerate(text.split("\n"), 1)]


def build_sections(lines: Sequence[Line], headings: Sequence[Heading], stated_title: str, name: str) -> list[Section]:
    """Split the lines at their headings, all under one title: the stated one, the first heading or the file's name."""
    headings = _without_empty_headings(lines, headings)
    title = " ".join(stated_title.split())
    first = " ".join(headings[0].title.split()) if headings else ""
    if not title and first and _first_is_title(lines, headings):
        title = first
    title = title or name
    if first and first in title:
        if title.startswith(first) and _SITE_NAME_START.match(title, len(first)):
            title = first
        headings[0] = headings[0]._replace(title="")  # It would repeat the title.
    return list(split_at_headings(lines, headings, [Heading(0, title, 0, 0)]))


def _without_empty_headings(lines: Sequence[Line], headings: Sequence[Heading]) -> list[Heading]:
    """A heading that has nothing below it counts as text, so that its words are not lost."""
    retained: list[Heading] = []  # from the last to the first
    end = len(lines)
    for heading in reversed(headings):
        if len(heading.title) > TITLE_CHARACTERS_MAX:
            continue  # a paragraph above a rule
        has_subsection = bool(retained) and retained[-1].level > heading.level
        if has_subsection or any(lines[index].text for index in range(heading.stop, end)):
            retained.append(heading)
            end = heading.start
    return retained[::-1]


def _first_is_title(lines: Sequence[Line], headings: Sequence[Heading]) -> bool:
    first, *others = headings
    opens_text = not any(line.text for line in lines[: first.start])
    encloses_others = all(other.level > first.level for other in others)
    if first.level == 1:
        return opens_text or encloses_others
    return opens_text and encloses_others


def split_at_headings(
    lines: Sequence[Line], headings: Sequence[Heading], enclosing: list[Heading], page: int | None = None
) -> Iterator[Section]:
    """Yield the lines between the headings. `enclosing` has the headings in effect, and is updated."""
    start = 0
    for heading in headings:
        yield Section(_titles(enclosing), lines[start : heading.start], page)
        enclosing[:] = [*(outer for outer in enclosing if outer.level < heading.level), heading]
        start = heading.stop
    yield Section(_titles(enclosing), lines[start:], page)


def _titles(headings: Sequence[Heading]) -> tuple[str, ...]:
    titles = (" ".join(heading.title.split()) for heading in headings)
    return tuple(dict.fromkeys(filter(None, titles)))
