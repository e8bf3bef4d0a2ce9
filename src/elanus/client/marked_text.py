"""Highlights as pairs of a text and whether it is a match, so that stored text never has to be read as markup."""

from __future__ import annotations

import secrets
from typing import Any, Final

import pymilvus

type Fragment = list[tuple[str, bool]]

FRAGMENT_CHARACTERS: Final = 240
LEADING_CHARACTERS: Final = 80
"""A fragment starts this far before its first match."""
_TAG: Final = f"<{secrets.token_hex(16)}>"
"""Both begins and ends a match. It is random, so that no stored text has it."""


def build_highlighter() -> Any:
    """Return the highlighter whose fragments `split_fragment` reads."""
    return pymilvus.LexicalHighlighter(
        highlight_search_text=True,
        pre_tags=[_TAG],
        post_tags=[_TAG],
        fragment_offset=LEADING_CHARACTERS,
        fragment_size=FRAGMENT_CHARACTERS,
    )


def split_fragment(fragment: str) -> Fragment:
    """Return the fragment's parts in order, each with whether it is a match."""
    return [(part, bool(number % 2)) for number, part in enumerate(fragment.split(_TAG)) if part]
