"""Extracts the main content of an HTML page, with the line at which each part stands in the file."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from html.parser import HTMLParser
from operator import itemgetter
from typing import ClassVar, Final, NamedTuple

from elanus.exchange.documents.markup import markdown_sections
from elanus.exchange.documents.sections import NON_LETTERS, Line, Section, normalize
from elanus.exchange.errors import UnreadableError

_NAVIGATION: Final = (
    *("nav", "[role=navigation]", "[role=search]", "a.headerlink", "svg"),
    *("div.navheader", "div.navfooter", "div.nosearch"),  # DocBook's and SQLite's
)
_CONTENT_SHARE_MIN: Final = {"main": 1 / 3, "article": 0.8}
"""Of the page's letters without its margins. A smaller element is a teaser, or only a part of the content."""
_MARGIN: Final = "margin"
_SUPERSCRIPT: Final = "\u2063"
"""Encloses a superscript until `_mark_exponents`. It is invisible, and means nothing in a passage."""
_RAISED_TEXT: Final = re.compile(f"(\\d?){_SUPERSCRIPT}([^{_SUPERSCRIPT}]*){_SUPERSCRIPT}")
_NO_EXPONENT: Final = re.compile(r"\[.*|st|nd|rd|th|er?|re|ème|[oaºª]|")
"""A footnote, or the ending of an ordinal."""
_MARGIN_NAMES: Final = frozenset(
    {"nav", "aside", "header", "footer", "navigation", "complementary", "banner", "contentinfo"}
)
"""Tags, and the ARIA roles that stand for them."""
_STRUCTURE_TAGS: Final = frozenset({"table", "ul", "ol", "dl", "pre", "h1", "h2", "h3", "h4", "h5", "h6"})
_INLINE_TAGS: Final = frozenset({"a", "b", "strong", "i", "em", "u", "span", "code", "kbd", "sub", "mark"})
_LABEL_ATTRIBUTES: Final = frozenset({"alt", "title", "label", "caption", "description"})
_COMPONENT_TAG: Final = re.compile(r"<[A-Z]++[a-z]")
_LAYOUT_ATTRIBUTES: Final = frozenset({"class", "classname", "style", "id", "href", "src", "icon", "width", "height"})
"""A component of MDX may show any other attribute."""
_CODE_OR_ESCAPE: Final = re.compile(
    r"""(?P<ticks>`++) .*? (?: (?<!`)(?P=ticks)(?!`) | \Z )  # Code has no escapes.
    | ^[ ]*+ \\(?P<fence>[`~]) (?:\\?(?P=fence)){2,}+  # Without its escape, this could open a code block.
    | ^[ ]*+ \\< (?: [?!] | (?i:pre|script|style|textarea)(?![\w-]) )  # And this an HTML block of many paragraphs.
    | \\(?P<text>[<&~\[\]`])
    | \\.""",
    re.DOTALL | re.MULTILINE | re.VERBOSE,
)
"""From version 4 on, the converter escapes the characters of `text`. A passage is not rendered, so it needs none."""


def html_sections(html: str, name: str) -> list[Section]:
    """Convert a page to Markdown without its navigation, markup and link targets, and split that."""
    source = _HtmlSource(html)
    markdown = convert_html(source.take_main_content())
    if not markdown.strip():
        raise UnreadableError("it has no text; a page that scripts fill must be saved from a browser")
    return [
        section._replace(lines=[Line(line.text, source.locate(line.text)) for line in section.lines])
        for section in markdown_sections(normalize(source.title), markdown, name)
    ]


def convert_html(html: str) -> str:
    """Return the text as Markdown. Raises UnreadableError if some would be lost."""
    from html_to_markdown import ConversionOptions, PreprocessingOptions, __version__, convert

    options = ConversionOptions(
        # The library's own removal of navigation takes a <header> with its title, and some sites are one <form>.
        preprocessing=PreprocessingOptions(enabled=False),
        exclude_selectors=list(_NAVIGATION),
        strip_tags=["a", "b", "strong", "i", "em"],
        sup_symbol=_SUPERSCRIPT,
        skip_images=True,
        compact_tables=True,
        extract_metadata=False,
    )
    converted = convert(html, options)
    if any("depth" in str(warning.kind).lower() for warning in converted.warnings):
        raise UnreadableError("its elements are nested too deeply, so some of its text would be lost")
    markdown = _mark_exponents(converted.content or "")
    # Macs have version 3, in whose output a backtick of the prose looks like the start of code.
    if not __version__.startswith("3."):
        markdown = _CODE_OR_ESCAPE.sub(lambda found: found["text"] or found[0], markdown)
    return normalize(markdown)


def _mark_exponents(text: str) -> str:
    """Write 10³ as 10^3^. Other superscripts join their word, so that a search for 21st or m2 finds them."""

    def mark(found: re.Match[str]) -> str:
        digit, raised = found.groups()
        return f"{digit}^{raised}^" if digit and not _NO_EXPONENT.fullmatch(raised) else digit + raised

    return _RAISED_TEXT.sub(mark, text).replace(_SUPERSCRIPT, "")


def convert_fragment(html: str, first_number: int) -> list[Line]:
    """Convert HTML that stands in another file from this line on. None of its words are lost.

    It may be half of an element, or a component of MDX, so the plain text serves where the converter fails.
    """
    source = _HtmlFragment(html)
    markdown = ""
    # Markdown within a tag would lose its line ends.
    if source.has_structure:
        with suppress(UnreadableError):
            markdown = convert_html(html).strip("\n")
    if markdown and source.is_covered_by(markdown):
        lines = [*((source.locate(text), text) for text in markdown.split("\n")), *source.labels]
    else:
        lines = source.list_plain_lines()
    return [Line(normalize(text).replace("\n", " "), first_number + number - 1) for number, text in lines]


class _Position(NamedTuple):
    """`line` is from 1 and `column` from 0. `letters` counts those of the page's text before it."""

    line: int
    column: int
    letters: int


@dataclass
class _Element:
    """An element that may be the main content, or a margin. `depth` counts the open tags of its name."""

    tag: str
    start: _Position
    stop: _Position | None = None
    depth: int = 0


class _HtmlSource(HTMLParser):
    """Finds the main content, and where a converted line stands in the file. The converter tells neither."""

    _IGNORED: ClassVar = NON_LETTERS
    _LETTERS_COMPARED: Final = 40
    _LETTERS_TRUSTED: Final = 12
    """A shorter match may be an accident, so the search does not continue from it."""
    _LETTERS_SKIPPED_MAX: Final = 100_000

    def __init__(self, html: str) -> None:
        super().__init__()
        self.title = ""
        self._html = html
        self._open_tag = ""
        self._parts: list[str] = []
        self._offsets = [0]  # of each part in `_letters`
        self._line_numbers: list[int] = []  # of each part
        self._candidates: dict[str, list[_Element]] = defaultdict(list)  # the outermost of each role
        self._unclosed: dict[str, _Element] = {}
        self.feed(html)
        self.close()
        self._letters = "".join(self._parts)
        self._cursor = 0
        self._last_number = 1

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self._open_tag = tag
        role = "main" if ("role", "main") in attrs else tag
        if role != "main" and not _MARGIN_NAMES.isdisjoint((tag, dict(attrs).get("role"))):
            role = _MARGIN
        if role in (*_CONTENT_SHARE_MIN, _MARGIN) and role not in self._unclosed:
            self._unclosed[role] = _Element(tag, self._position())
            self._candidates[role].append(self._unclosed[role])
        for element in self._unclosed.values():
            element.depth += element.tag == tag

    def handle_endtag(self, tag: str) -> None:
        self._open_tag = ""
        for role, element in list(self._unclosed.items()):
            element.depth -= element.tag == tag
            if not element.depth:
                element.stop = self._position()
                del self._unclosed[role]

    def handle_data(self, data: str) -> None:
        if self._open_tag == "title" and not self._parts:
            self.title += data
        elif self._open_tag not in ("script", "style"):
            for number, line in enumerate(data.split("\n"), self.getpos()[0]):
                if letters := self._IGNORED.sub("", line):
                    self._parts.append(letters)
                    self._offsets.append(self._offsets[-1] + len(letters))
                    self._line_numbers.append(number)

    def _position(self) -> _Position:
        return _Position(*self.getpos(), self._offsets[-1])

    def take_main_content(self) -> str:
        """Return the page's only `<main>` or `<article>`, or else all of it. `locate` then searches from there."""
        for role, share_min in _CONTENT_SHARE_MIN.items():
            elements = self._candidates[role]
            if len(elements) != 1:
                continue
            start, stop = elements[0].start, elements[0].stop
            if stop is not None and stop.letters - start.letters > share_min * self._count_content_letters(start, stop):
                self._cursor, self._last_number = start.letters, start.line
                lines = self._html.split("\n")[start.line - 1 : stop.line]
                lines[-1] = f"{lines[-1][: stop.column]}</{elements[0].tag}>"
                return "\n".join(lines)[start.column :]
        return self._html

    def _count_content_letters(self, start: _Position, stop: _Position) -> int:
        """Return the number of the page's letters, without those of the margins before `start` and after `stop`."""
        count = len(self._letters)
        for margin in self._candidates[_MARGIN]:
            if margin.stop is not None and (margin.stop <= start or stop <= margin.start):
                count -= margin.stop.letters - margin.start.letters
        return count

    def locate(self, text: str) -> int:
        """Return the line at which the next converted line begins, or that of the previous one if it is not found."""
        letters = self._IGNORED.sub("", text)
        start = letters[: self._LETTERS_COMPARED]
        offset = self._letters.find(start, self._cursor, self._cursor + self._LETTERS_SKIPPED_MAX) if start else -1
        if offset >= 0:
            self._last_number = self._line_numbers[bisect_right(self._offsets, offset) - 1]
            if offset == self._cursor or len(start) >= self._LETTERS_TRUSTED:
                self._cursor = offset + len(letters if self._letters.startswith(letters, offset) else start)
        return self._last_number


class _HtmlFragment(_HtmlSource):
    """Also collects the plain text, and the `labels` that readers see in attributes, each with its line number."""

    _IGNORED: ClassVar = re.compile(r"^\s*+\d++\. |[\W_]+")
    """Digits count, since a table's row may have nothing else. The converter adds those of an ordered list."""

    def __init__(self, html: str) -> None:
        self.has_structure = False
        self.labels: list[tuple[int, str]] = []
        self._texts: dict[int, list[str]] = defaultdict(list)  # by line number
        super().__init__(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        super().handle_starttag(tag, attrs)
        self.has_structure |= tag in _STRUCTURE_TAGS
        shown = _LABEL_ATTRIBUTES
        if _COMPONENT_TAG.match(self.get_starttag_text() or ""):
            shown |= {name for name, value in attrs if value and not value.startswith("{")} - _LAYOUT_ATTRIBUTES
        self.labels += [(self.getpos()[0], value) for name, value in attrs if value and name in shown]
        self._separate(tag)

    def handle_endtag(self, tag: str) -> None:
        super().handle_endtag(tag)
        self._separate(tag)

    def _separate(self, tag: str) -> None:
        if tag == "sup":
            self._texts[self.getpos()[0]].append(_SUPERSCRIPT)
        elif tag not in _INLINE_TAGS:
            self._texts[self.getpos()[0]].append(" ")

    def handle_data(self, data: str) -> None:
        super().handle_data(data)
        if self._open_tag not in ("script", "style"):
            for number, text in enumerate(data.split("\n"), self.getpos()[0]):
                self._texts[number].append(text)

    def is_covered_by(self, markdown: str) -> bool:
        """Return whether a conversion has all letters of the text."""
        return Counter(normalize(self._letters)) <= Counter(markdown)

    def list_plain_lines(self) -> list[tuple[int, str]]:
        """Return the labels and the text of each line that has any."""
        lines = [*self.labels, *((number, _mark_exponents("".join(texts))) for number, texts in self._texts.items())]
        return [(number, " ".join(text.split())) for number, text in sorted(lines, key=itemgetter(0)) if text.strip()]
