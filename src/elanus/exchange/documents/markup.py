"""Finds the titles and headings of Markdown and reStructuredText."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from elanus.exchange.documents.front_matter import read_front_matter
from elanus.exchange.documents.sections import Heading, Section, build_sections, number_lines

if TYPE_CHECKING:
    from markdown_it.token import Token

_DATA_URL: Final = re.compile(r"data:[\w/+.-]{1,80};base64,[\w+/=]+", re.ASCII)
_ADORNMENT: Final = re.compile(r"([!-/:-@\[-`{-~])\1+")
_ADORNMENT_CHARACTERS_MIN: Final = 4
"""A shorter line adorns only a title that it covers, as in docutils."""


def take_front_matter(text: str) -> tuple[str, str]:
    """Return the title in the YAML front matter, and the text with empty lines in its place."""
    if not text.startswith("---"):
        return "", text
    title, _, body = read_front_matter(text)
    return title.text, body


def parse_blocks(text: str) -> list[Token]:
    """Return the tokens of a Markdown text's blocks, whose contents stay as they are written."""
    from markdown_it import MarkdownIt

    return MarkdownIt("commonmark").disable("inline").parse(text)


def markdown_sections(stated_title: str, text: str, name: str) -> list[Section]:
    """Split a text at its headings. `name` is the title of a text that has none."""
    text = _DATA_URL.sub("", text)
    headings = [
        Heading(int(opening.tag[1:]), content.content, *opening.map)
        for opening, content in pairwise(parse_blocks(text))
        if opening.type == "heading_open" and not opening.level and opening.map
    ]
    return build_sections(number_lines(text), headings, stated_title, name)


def rst_sections(text: str, name: str) -> list[Section]:
    """Split a text at its underlined headings, whose levels are the order in which their styles first occur."""
    lines = number_lines(text)
    levels: dict[tuple[str, bool], int] = {}
    headings: list[Heading] = []
    for index, (title, underline) in enumerate(pairwise(line.text for line in lines)):
        if not title or not _ADORNMENT.fullmatch(underline) or _ADORNMENT.fullmatch(title):
            continue
        is_after_heading = bool(headings) and headings[-1].stop == index
        above = lines[index - 1].text if index and not is_after_heading else ""
        has_overline = above == underline
        stands_alone = not above and not title[0].isspace()
        if (has_overline or stands_alone) and len(underline) >= min(len(title), _ADORNMENT_CHARACTERS_MIN):
            level = levels.setdefault((underline[0], has_overline), len(levels) + 1)
            headings.append(Heading(level, title, index - has_overline, index + 2))
    return build_sections(lines, headings, "", name)
