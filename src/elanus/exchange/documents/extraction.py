"""Extracts the text of Markdown, HTML, PDF and plain text files, as sections whose lines know their source."""

from __future__ import annotations

import codecs
import logging
import re
import stat
import unicodedata
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from html.parser import HTMLParser
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from elanus.base.limits import MIB
from elanus.exchange.delimited import UnreadableError, find_encoding

_MARKDOWN: Final = (".md", ".markdown", ".mdx")
_HTML: Final = (".html", ".htm", ".xhtml")
EXTENSIONS: Final = (*_MARKDOWN, *_HTML, ".pdf", ".txt", ".text", ".rst")
DOCUMENT_BYTES_MAX: Final = 16 * MIB
"""Size limit of a text file, and of a PDF's text. One document at a time is held in memory."""
PDF_BYTES_MAX: Final = 128 * MIB
_FRONT_MATTER: Final = re.compile(r"---[ \t]*\n(.{1,8192}?)\n---[ \t]*(?=\n|\Z)", re.DOTALL)
_DATA_URL: Final = re.compile(r"data:[\w/+.-]{1,80};base64,[\w+/=]+", re.ASCII)
_DECLARED_CHARSET: Final = re.compile(rb"<(?:meta[^>]+charset|\?xml[^>]+encoding)\s*=\s*[\"']?([\w-]+)", re.IGNORECASE)
_CHARSET_WITHIN_BYTES: Final = 4096
_NON_LETTERS: Final = re.compile(r"[\W\d_]+")
_SURROGATE_OR_NUL: Final = re.compile("[\0\ud800-\udfff]")
_LIGATURES: Final = {code: unicodedata.normalize("NFKC", chr(code)) for code in range(0xFB00, 0xFB07)}
_TITLE_CHARACTERS_MAX: Final = 200
_RUNNING_HEAD_WORDS_MAX: Final = 12


class Line(NamedTuple):
    """A line of text. `number` is its line in the file, from 1; a PDF's lines have none."""

    text: str
    number: int | None


class Section(NamedTuple):
    """The lines below a heading, or those of them that are on one page. `headings` begins with the outermost."""

    headings: tuple[str, ...]
    lines: Sequence[Line]
    page: int | None = None


class Document(NamedTuple):
    """A file's sections. `guessed_encoding` is set if nothing said how its text is encoded."""

    sections: list[Section]
    guessed_encoding: str = ""


class _Heading(NamedTuple):
    """A heading that takes up the lines [start, stop) of a text."""

    level: int
    title: str
    start: int
    stop: int


def read_document(path: Path, encoding: str = "") -> Document:
    """Read a file. `encoding` is for text that is not Unicode. Raises UnreadableError with the reason."""
    extension = path.suffix.lower()
    try:
        _check_file(path, PDF_BYTES_MAX if extension == ".pdf" else DOCUMENT_BYTES_MAX)
        if extension == ".pdf":
            return Document(_pdf_sections(path))
        text, guessed_encoding = _decode(path, encoding)
        if extension in _HTML:
            sections = _html_sections(text)
        elif extension in _MARKDOWN:
            sections = _markdown_sections(*_take_front_matter(text))
        else:
            sections = [Section((), _number_lines(text))]
        return Document(sections, guessed_encoding)
    except (UnreadableError, KeyboardInterrupt):
        raise
    except OSError as error:
        raise UnreadableError(str(error.strerror or error)) from error
    except BaseException as error:  # Parsers raise anything on a damaged file, and a panic in Rust is no Exception.
        raise UnreadableError(f"it cannot be parsed ({str(error) or type(error).__name__})") from error


def _check_file(path: Path, bytes_max: int) -> None:
    status = path.stat()
    if not stat.S_ISREG(status.st_mode):
        raise UnreadableError("it is not a regular file")
    if status.st_size > bytes_max:
        raise UnreadableError(f"it is larger than {bytes_max // MIB} MiB; split it")


# --- text -----------------------------------------------------------------------------------------------------------
def _decode(path: Path, requested: str) -> tuple[str, str]:
    """Return the file's normalized text, and its encoding if that is a guess."""
    data = path.read_bytes()
    stated = requested or (_declared_encoding(data) if path.suffix.lower() in _HTML else "")
    encoding = find_encoding(str(path), stated)
    try:
        text = data.decode(encoding)
    except UnicodeError:
        raise UnreadableError(f"it is not text in {encoding}; name its --encoding") from None
    if "\0" in text:
        raise UnreadableError("it is not text")
    is_guess = not stated and not encoding.startswith("utf-")
    return _normalize(text.removeprefix("\ufeff")), encoding if is_guess else ""


def _declared_encoding(html: bytes) -> str:
    """Return the encoding that a page declares, or "" for Unicode, which is detected: converters leave the tag."""
    if match := _DECLARED_CHARSET.search(html, 0, _CHARSET_WITHIN_BYTES):
        with suppress(LookupError):
            name = codecs.lookup(match[1].decode()).name
            if name in ("iso8859-1", "ascii"):
                return "cp1252"  # as browsers do
            return "" if name.startswith("utf-") else name
    return ""


def _normalize(text: str) -> str:
    """Return the one form that all ways of saving a text share."""
    return unicodedata.normalize("NFC", text.replace("\r\n", "\n").replace("\r", "\n"))


def _number_lines(text: str) -> list[Line]:
    return [Line(line.rstrip(), number) for number, line in enumerate(text.split("\n"), 1)]


# --- Markdown -------------------------------------------------------------------------------------------------------
def _markdown_sections(title: str, text: str) -> list[Section]:
    """Split a text at its headings. The document's `title` is the outermost, unless it repeats the first."""
    text = _DATA_URL.sub("", text)
    lines = _number_lines(text)
    headings = _markdown_headings(text, lines)
    if title and not (headings and headings[0].title in title):
        headings.insert(0, _Heading(0, title, 0, 0))
    return list(_split_at_headings(lines, headings, []))


def _take_front_matter(text: str) -> tuple[str, str]:
    """Return the title in the YAML front matter, and the text with empty lines in its place."""
    if match := _FRONT_MATTER.match(text):
        with suppress(yaml.YAMLError):  # Then it is text between two rules.
            members = yaml.load(match[1], yaml.BaseLoader)
            if isinstance(members, dict):
                title = members.get("title")
                blanked = "\n" * match[0].count("\n") + text[match.end() :]
                return _SURROGATE_OR_NUL.sub("", title) if isinstance(title, str) else "", blanked
    return "", text


def _markdown_headings(text: str, lines: Sequence[Line]) -> list[_Heading]:
    """Return the headings. One that has nothing below it counts as text, so that its words are not lost."""
    from markdown_it import MarkdownIt

    tokens = MarkdownIt("commonmark").disable("inline").parse(text)
    headings: list[_Heading] = []  # from the last to the first
    end = len(lines)
    for opening, content in reversed(list(pairwise(tokens))):
        if opening.type != "heading_open" or opening.level or not opening.map:
            continue
        if len(content.content) > _TITLE_CHARACTERS_MAX:
            continue  # a paragraph above a rule
        heading = _Heading(int(opening.tag[1:]), content.content, *opening.map)
        has_subsection = bool(headings) and headings[-1].level > heading.level
        if has_subsection or any(lines[index].text for index in range(heading.stop, end)):
            headings.append(heading)
            end = heading.start
    return headings[::-1]


def _split_at_headings(
    lines: Sequence[Line], headings: Sequence[_Heading], enclosing: list[_Heading], page: int | None = None
) -> Iterator[Section]:
    """Yield the lines between the headings. `enclosing` has the headings in effect, and is updated."""
    start = 0
    for heading in headings:
        yield Section(_titles(enclosing), lines[start : heading.start], page)
        enclosing[:] = [*(outer for outer in enclosing if outer.level < heading.level), heading]
        start = heading.stop
    yield Section(_titles(enclosing), lines[start:], page)


def _titles(headings: Sequence[_Heading]) -> tuple[str, ...]:
    return tuple(" ".join(heading.title.split()) for heading in headings if heading.title.strip())


# --- HTML -----------------------------------------------------------------------------------------------------------
def _html_sections(html: str) -> list[Section]:
    """Convert a page to Markdown without its navigation, markup and link targets, and split that."""
    from html_to_markdown import ConversionOptions, PreprocessingOptions, convert

    options = ConversionOptions(
        # The library's own removal of navigation takes a <header> with its title, and some sites are one <form>.
        preprocessing=PreprocessingOptions(enabled=False),
        exclude_selectors=["nav", "[role=navigation]", "a.headerlink", "svg"],
        strip_tags=["a", "b", "strong", "i", "em"],
        skip_images=True,
        compact_tables=True,
        extract_metadata=False,
    )
    source = _HtmlSource(html)
    converted = convert(html, options)
    if any("depth" in str(warning.kind).lower() for warning in converted.warnings):
        raise UnreadableError("its elements are nested too deeply, so some of its text would be lost")
    markdown = _normalize(converted.content or "")
    if not markdown.strip():
        raise UnreadableError("it has no text; a page that scripts fill must be saved from a browser")
    return [
        section._replace(lines=[Line(line.text, source.locate(line.text)) for line in section.lines])
        for section in _markdown_sections(source.title, markdown)
    ]


class _HtmlSource(HTMLParser):
    """Finds where a converted line stands in the HTML file, which the converter does not tell, by its letters."""

    _LETTERS_COMPARED: Final = 40
    _LETTERS_TRUSTED: Final = 12
    """A shorter match may be an accident, so the search does not continue from it."""
    _LETTERS_SKIPPED_MAX: Final = 100_000

    def __init__(self, html: str) -> None:
        super().__init__()
        self.title = ""
        self._open_tag = ""
        self._parts: list[str] = []
        self._offsets = [0]  # of each part in `_letters`
        self._line_numbers: list[int] = []  # of each part
        self.feed(html)
        self.close()
        self._letters = "".join(self._parts)
        self._cursor = 0
        self._last_number = 1

    def handle_starttag(self, tag: str, attrs: object) -> None:
        self._open_tag = tag

    def handle_endtag(self, tag: str) -> None:
        self._open_tag = ""

    def handle_data(self, data: str) -> None:
        if self._open_tag == "title" and not self._parts:
            self.title += data
        elif self._open_tag not in ("script", "style"):
            for number, line in enumerate(data.split("\n"), self.getpos()[0]):
                if letters := _NON_LETTERS.sub("", line):
                    self._parts.append(letters)
                    self._offsets.append(self._offsets[-1] + len(letters))
                    self._line_numbers.append(number)

    def locate(self, text: str) -> int:
        """Return the line at which the next converted line begins, or that of the previous one if it is not found."""
        letters = _NON_LETTERS.sub("", text)
        start = letters[: self._LETTERS_COMPARED]
        offset = self._letters.find(start, self._cursor, self._cursor + self._LETTERS_SKIPPED_MAX) if start else -1
        if offset >= 0:
            self._last_number = self._line_numbers[bisect_right(self._offsets, offset) - 1]
            if offset == self._cursor or len(start) >= self._LETTERS_TRUSTED:
                self._cursor = offset + len(letters if self._letters.startswith(letters, offset) else start)
        return self._last_number


# --- PDF ------------------------------------------------------------------------------------------------------------
def _pdf_sections(path: Path) -> list[Section]:
    """Return each page's text, under the titles of the file's bookmarks."""
    import pypdf

    logging.getLogger("pypdf").setLevel(logging.CRITICAL)  # It reports every flaw that it works around.
    sections: list[Section] = []
    enclosing: list[_Heading] = []
    text_bytes = 0
    with path.open("rb") as file:
        reader = pypdf.PdfReader(file)
        if reader.is_encrypted and not reader.decrypt(""):
            raise UnreadableError("it needs a password")
        bookmarks: dict[int | None, list[tuple[int, str]]] = {}
        with suppress(pypdf.errors.PyPdfError):  # Damaged bookmarks cost only the headings.
            for level, bookmark in _flatten_outline(reader.outline, 1):
                page_index = reader.get_destination_page_number(bookmark)
                bookmarks.setdefault(page_index, []).append((level, _clean_pdf_text(str(bookmark.title or ""))))
        for index, page in enumerate(reader.pages):
            text = _clean_pdf_text(page.extract_text())
            text_bytes += len(text.encode())
            if text_bytes > DOCUMENT_BYTES_MAX:
                raise UnreadableError(f"its text is larger than {DOCUMENT_BYTES_MAX // MIB} MiB; split it")
            lines = [Line(line.rstrip(), None) for line in text.split("\n")]
            sections += _split_at_headings(
                lines, _place_bookmarks(lines, bookmarks.get(index, ())), enclosing, index + 1
            )
    if not any(line.text for section in sections for line in section.lines):
        raise UnreadableError("it has no text; a scan needs text recognition (OCR) first")
    return sections


def _clean_pdf_text(text: str) -> str:
    return _normalize(_SURROGATE_OR_NUL.sub("\ufffd", text).translate(_LIGATURES))


def _flatten_outline(outline: Sequence[Any], level: int) -> Iterator[tuple[int, Any]]:
    for entry in outline:
        if isinstance(entry, list):
            yield from _flatten_outline(entry, level + 1)
        else:
            yield level, entry


def _place_bookmarks(lines: list[Line], bookmarks: Sequence[tuple[int, str]]) -> list[_Heading]:
    """Return a heading for each bookmark of a page, and empty the line that has its title.

    A bookmark whose title is not found takes effect where the previous one did.
    """
    letters = [_NON_LETTERS.sub("", line.text).lower() or None for line in lines]
    headings: list[_Heading] = []
    start = 0
    for level, title in bookmarks:
        with suppress(ValueError):
            index = letters.index(_NON_LETTERS.sub("", title).lower(), start)
            title = lines[index].text
            lines[index], letters[index] = Line("", None), None
            is_below_running_head = (
                not headings and sum(len(line.text.split()) for line in lines[:index]) <= _RUNNING_HEAD_WORDS_MAX
            )
            if not is_below_running_head:
                start = index
        headings.append(_Heading(level, title, start, start))
    return headings
