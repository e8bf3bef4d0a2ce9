"""Reads a Markdown file as what it says: with the values of its front matter, and with its HTML blocks as text."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from elanus.exchange.documents.front_matter import split_front_matter
from elanus.exchange.documents.markup import markdown_sections, parse_blocks, take_front_matter
from elanus.exchange.documents.sections import Document, Line, Section
from elanus.exchange.documents.web_pages import convert_fragment

_TABLE_TAG: Final = re.compile(r"<(/?)table\b", re.IGNORECASE)
_CODE_FENCE: Final = re.compile(r"```|~~~")
_LITERAL_TEXT: Final = re.compile(
    r"`[^`\n]++`|<(?!!--|!doctype|/?[a-z][\w-]*+(?::\w++)?(?:\s[^<>]*+)?/?>)", re.IGNORECASE
)
"""A code span, or a `<` that begins no tag, as in an autolink. An HTML parser would drop the words after it."""
_HIDDEN_ELEMENTS: Final = (("<", ">"), ("<!--", "-->"), ("<script", "</script"), ("<style", "</style"))


def read_markdown(text: str, name: str) -> Document:
    """Split a normalized text. `name` is the title of a text that has none.

    The front matter is a section of its own, so that a new tag changes no other passage.
    """
    (title, searchable, body), prose = split_front_matter(text)
    lines = list(_convert_html_blocks(body))
    converted = "\n".join(line.text for line in lines)
    numbers: dict[int | None, int | None] = {index: line.number for index, line in enumerate(lines, 1)}
    sections = [
        section._replace(lines=[Line(line.text, numbers[line.number]) for line in section.lines])
        for section in markdown_sections(title.text, converted, name)
    ]
    source_title, source = take_front_matter(text)
    source_sections = sections if source == converted else markdown_sections(source_title, source, name)
    if not searchable and not converted.strip() and title.text.strip():
        searchable = [title]
    if not searchable and not prose.lines:
        earlier = None if source == converted else source_sections
        return Document(sections, source_sections=earlier, unread_keys=prose.keys)
    front_matter = Section(sections[0].headings, searchable) if searchable else None
    content = Section(sections[0].headings, prose.lines) if prose.lines else None
    return Document(
        [*filter(None, (front_matter, content)), *sections],
        source_sections=source_sections,
        front_matter=front_matter,
        front_content=content,
        unread_keys=prose.keys,
    )


def _convert_html_blocks(text: str) -> Iterator[Line]:
    """Yield the text's lines, with Markdown in place of each HTML block."""
    lines = [Line(line, number) for number, line in enumerate(text.split("\n"), 1)]
    table_ends = _find_table_ends(lines)
    done = 0
    for token in parse_blocks(text) if "<" in text else ():
        if token.type != "html_block" or token.map is None or token.map[0] < done:
            continue
        start, stop = token.map
        if _CODE_FENCE.search(token.content) or _is_unclosed(token.content):
            continue  # The tags of a code sample are its text, and an unclosed element would take the rest of the file.
        # An empty line ends a block, even in the middle of a table.
        end = max(stop, *(table_ends.get(index, 0) for index in range(start, stop)))
        while stop < end < len(lines) and lines[end].text.strip():
            end += 1
        rest = "\n".join(line.text for line in lines[stop:end])
        if _CODE_FENCE.search(rest):
            rest, end = "", stop
        html = _LITERAL_TEXT.sub(lambda match: match[0].replace("<", "&lt;"), token.content + rest)
        yield from lines[done:start]
        margin = lines[start].text.partition("<")[0] if token.level else ""  # of a list or quotation
        for line in convert_fragment(html, start + 1):
            yield Line(margin + line.text, line.number)
            margin = re.sub(r"[^>\s]", " ", margin)
        yield Line("", end)
        done = end
    yield from lines[done:]


def _is_unclosed(html: str) -> bool:
    html = html.lower().replace("< ", "")
    return any(html.rfind(opening) > html.rfind(closing) for opening, closing in _HIDDEN_ELEMENTS)


def _find_table_ends(lines: Sequence[Line]) -> dict[int, int]:
    """Return the index after each HTML table's last line, by the index of its first."""
    ends, unclosed = {}, []
    for index, line in enumerate(lines):
        for is_closing in _TABLE_TAG.findall(line.text):
            if not is_closing:
                unclosed.append(index)
            elif unclosed:
                ends[unclosed.pop()] = index + 1
    return ends
