"""Extracts the text of a PDF page by page, under the titles of its bookmarks.

PDFium finds the gaps between words in any font. It misses the text of some fonts that pypdf reads, so pypdf gets the
pages on which PDFium finds next to nothing.
"""

from __future__ import annotations

import logging
import re
import unicodedata
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from elanus.exchange.documents.sections import (
    NON_LETTERS,
    TITLE_CHARACTERS_MAX,
    Document,
    Heading,
    Line,
    Section,
    check_text_size,
    normalize,
    split_at_headings,
)
from elanus.exchange.errors import UnreadableError

_PAGE_LETTERS_MIN: Final = 20
"""With fewer, a page may have only its number or a scanner's stamp."""
_UNDECODED_SHARE_MAX: Final = 0.1
_RUNNING_HEAD_WORDS_MAX: Final = 12
_REPLACEMENTS: Final = {
    **{code: unicodedata.normalize("NFKC", chr(code)) for code in range(0xFB00, 0xFB07)},  # ligatures
    0xFFFE: "",  # PDFium's mark for a hyphen that breaks a word, and the line end after it
}
_LINE_END_HYPHEN: Final = re.compile(r"(?<=[^\W\d_])[-\xad]\n(?=[^\W\d_])|\xad\n?")
_UNDECODED: Final = re.compile("[\x01-\x08\x0e-\x1f\x7f-\x9f\ufffd]")
_SECTION_NUMBER: Final = re.compile(r"\A\s*(\d+|[A-Z](?=\.)|[IVX]+(?=\.))(\.\d+)*\.?\s+")
_NON_WORD: Final = re.compile(r"[\W_]+")


class _Bookmark(NamedTuple):
    level: int
    title: str


def read_pdf(path: Path, name: str) -> Document:
    """Read a PDF. `name` is the title of one that states none. Raises UnreadableError if it has no text."""
    sections: list[Section] = []
    unread_pages = []
    text_bytes = 0
    fallback = _FallbackReader(path)
    with path.open("rb") as file, closing(_open(file)) as pdf:
        bookmarks = _read_bookmarks(pdf)
        enclosing: list[Heading] = []
        for index in range(len(pdf)):
            text, is_complete = _read_page(pdf, index, fallback)
            text_bytes += len(text.encode())
            check_text_size(text_bytes)
            if not is_complete:
                unread_pages.append(index + 1)
            if not enclosing:
                enclosing.append(Heading(0, _find_title(pdf, text) or name, 0, 0))
            lines = [Line(line.rstrip(), None) for line in text.split("\n")]
            headings = _place_bookmarks(lines, bookmarks[index], pdf.get_page_label(index) or str(index + 1))
            sections += split_at_headings(lines, headings, enclosing, index + 1)
    if not any(line.text for section in sections for line in section.lines):
        raise UnreadableError("it has no text; a scan needs text recognition (OCR) first")
    return Document(sections, unread_pages=tuple(unread_pages))


def _open(file: Any) -> Any:
    import pypdfium2

    try:
        return pypdfium2.PdfDocument(file)
    except pypdfium2.PdfiumError as error:
        if "password" in str(error):
            raise UnreadableError("it needs a password") from None
        raise


class _FallbackReader:
    """pypdf, which opens the file when the first page needs it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._pages: Sequence[Any] | None = None

    def read_page(self, index: int) -> str:
        """Return a page's text. Raises UnreadableError if pypdf cannot read it."""
        import pypdf

        try:
            if self._pages is None:
                logging.getLogger("pypdf").setLevel(logging.CRITICAL)  # It reports every flaw that it works around.
                self._pages = ()  # A file that cannot be opened is tried only once.
                self._pages = list(pypdf.PdfReader(self._path).pages)
            return _clean(self._pages[index].extract_text())
        except Exception as error:  # It raises anything on a damaged file.
            raise UnreadableError(str(error)) from error


def _read_page(pdf: Any, index: int, fallback: _FallbackReader) -> tuple[str, bool]:
    """Return a page's text, and whether that seems to be all of it."""
    import pypdfium2

    text, has_image = "", False
    with suppress(pypdfium2.PdfiumError), closing(pdf[index]) as page:  # A damaged page costs only itself.
        text = _clean(page.get_textpage().get_text_range())
        if _count_letters(text) < _PAGE_LETTERS_MIN:
            has_image = any(True for _ in page.get_objects([pypdfium2.raw.FPDF_PAGEOBJ_IMAGE]))
    if _count_letters(text) < _PAGE_LETTERS_MIN:
        with suppress(UnreadableError):  # An empty page is then named as unread.
            text = max(text, fallback.read_page(index), key=_count_letters)
    decoded, undecoded_count = _UNDECODED.subn("\ufffd", text)
    is_scan = has_image and _count_letters(text) < _PAGE_LETTERS_MIN
    is_decoded = undecoded_count <= _UNDECODED_SHARE_MAX * len(text)
    return decoded, bool(text.strip()) and is_decoded and not is_scan


def _count_letters(text: str) -> int:
    return len(NON_LETTERS.sub("", text))


def _clean(text: str) -> str:
    return _LINE_END_HYPHEN.sub("", normalize(text.translate(_REPLACEMENTS)))


def _find_title(pdf: Any, first_page: str) -> str:
    """Return the title in the metadata if the first page has it too. Many files have a template's or "untitled"."""
    with suppress(UnicodeError):
        title = _clean(pdf.get_metadata_value("Title"))
        words = _comparable(title)
        if words and words in _comparable(first_page) and len(title) <= TITLE_CHARACTERS_MAX:
            return title
    return ""


def _read_bookmarks(pdf: Any) -> dict[int, list[_Bookmark]]:
    """Return the bookmarks by page index."""
    logging.getLogger("pypdfium2").setLevel(logging.CRITICAL)
    bookmarks = defaultdict(list)
    for entry in pdf.get_toc():
        with suppress(UnicodeError):  # A damaged bookmark costs only its heading.
            if (destination := entry.get_dest()) is not None:
                bookmarks[destination.get_index()].append(_Bookmark(entry.level + 1, _clean(entry.get_title())))
    return bookmarks


def _comparable(title: str) -> str:
    return _NON_WORD.sub("", _SECTION_NUMBER.sub("", title)).casefold()


def _place_bookmarks(lines: list[Line], bookmarks: Sequence[_Bookmark], page_label: str) -> list[Heading]:
    """Return a heading for each bookmark of a page, and empty the line that has its title.

    A bookmark whose title is not found takes effect where the previous one did.
    """
    if not bookmarks:
        return []
    indexes_by_title = defaultdict(list)
    for index, line in enumerate(lines):
        indexes_by_title[_comparable(line.text)].append(index)
    headings: list[Heading] = []
    start = 0
    for level, title in bookmarks:
        indexes = [index for index in indexes_by_title[_comparable(title)] if index >= start and lines[index].text]
        if indexes and _is_running_head(lines, indexes, title, page_label):
            del indexes[0]
        if indexes and _comparable(title):
            index = indexes[0]
            title = lines[index].text
            lines[index] = Line("", None)
            words_above = sum(len(line.text.split()) for line in lines[:index])
            if headings or words_above > _RUNNING_HEAD_WORDS_MAX:
                start = index
        headings.append(Heading(level, title, start, start))
    return headings


def _is_running_head(lines: Sequence[Line], indexes: Sequence[int], title: str, page_label: str) -> bool:
    """Return whether the first of the lines that have a bookmark's title is the page's head or foot."""
    if indexes[0] not in (0, len(lines) - 1):
        return False
    text = lines[indexes[0]].text
    has_page_number = text.split()[0] == page_label != title.partition(" ")[0]
    return len(indexes) > 1 or (has_page_number and page_label != "1") or (text.isupper() and not title.isupper())
