"""Reads the front matter of a Markdown file: YAML between `---` lines, or TOML between `+++` lines."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import yaml

from elanus.exchange.documents.sections import Line, normalize

_BLOCK: Final = re.compile(r"(---|\+\+\+)[ \t]*\n(.{1,8192}?)\n\1[ \t]*(?=\n|\Z)", re.DOTALL)
_SEARCHABLE_KEYS: Final = ("description", "aliases", "alias", "tags", "tag")


class FrontMatter(NamedTuple):
    """`lines` have the searchable values. `body` is the file's text with empty lines in place of the front matter."""

    title: Line
    lines: list[Line]
    body: str


def read_front_matter(text: str) -> FrontMatter:
    """Split a normalized text. A block that is no valid mapping is text between two rules, and stays in the body."""
    match = _BLOCK.match(text)
    members = match and _parse(match[2], is_toml=match[1] == "+++")
    if match is None or not isinstance(members, dict):
        return FrontMatter(Line("", 1), [], text)
    block, title = match[0], members.get("title")
    title = normalize(title) if isinstance(title, str) else ""
    body = "\n" * block.count("\n") + text[match.end() :]
    return FrontMatter(Line(title, _locate(block, "title", title)), list(_list_searchable(members, block)), body)


def _parse(block: str, *, is_toml: bool) -> object:
    try:
        return tomllib.loads(block) if is_toml else yaml.load(block, yaml.BaseLoader)
    except (yaml.YAMLError, ValueError, RecursionError):
        return None


def _list_searchable(members: Mapping[str, Any], block: str) -> Iterator[Line]:
    """Leave out the keys, or a search for "tags" would find every note."""
    taxonomies = members.get("taxonomies")  # where Zola has its tags
    for key, member in (*members.items(), *(taxonomies.items() if isinstance(taxonomies, dict) else ())):
        if key.lower() in _SEARCHABLE_KEYS:
            items = member if isinstance(member, list) else [member]
            texts = (" ".join(normalize(str(item)).split()) for item in items if isinstance(item, str | int))
            if values := [text for text in dict.fromkeys(texts) if text not in ("", "null", "~")]:
                yield Line(", ".join(values), _locate(block, key, values[0]))


def _locate(block: str, key: str, value: str) -> int:
    """Return the line at which a key's value begins. Neither parser tells it."""
    assignment = rf"""{re.escape(key)}["']?[ \t]*[:=]"""
    match = re.search(f"^{assignment}", block, re.MULTILINE) or re.search(assignment, block)
    start = match.end() if match else 0
    return 1 + block.count("\n", 0, max(start, block.find(value.partition(" ")[0], start)))
