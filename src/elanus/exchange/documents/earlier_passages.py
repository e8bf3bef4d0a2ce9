"""Splits a document as release 0.5.0 did, where today's passages would lose a user's values.

An unchanged file is known by its digest, and is not split at all. This serves a file that was edited or moved, or that
has no digest.
"""

from __future__ import annotations

from collections.abc import Sequence, Set

from elanus.exchange.documents.passages import Passage, split_section
from elanus.exchange.documents.sections import Document
from elanus.exchange.documents.token_budget import TokenBudget


def strip_heading(text: str, heading: str) -> str:
    """Return a passage's body."""
    return text.removeprefix(heading).lstrip("\n")


def choose_passages(
    document: Document, passages: list[Passage], stored_bodies: Set[str], budget: TokenBudget, *, has_moved: bool
) -> list[Passage]:
    """Return the document's `passages`, or the earlier ones if more of them are stored."""
    if not stored_bodies or stored_bodies == _collect_bodies(passages):
        return passages
    if has_moved and document.front_content is not None:  # Release 0.8.0 left that out.
        content = split_section(document.front_content, budget)
        others = [passage for passage in passages if passage not in content]
        if stored_bodies == _collect_bodies(others):
            return others
    sections = document.source_sections or document.sections
    earlier = [passage for section in sections for passage in split_section(section, budget, repeats_headers=False)]
    if has_moved and stored_bodies == _collect_bodies(earlier):
        return earlier
    if document.front_matter is not None:
        earlier[:0] = split_section(document.front_matter, budget)
    return max(passages, earlier, key=lambda candidate: len(_collect_bodies(candidate) & stored_bodies))


def _collect_bodies(passages: Sequence[Passage]) -> set[str]:
    return {strip_heading(passage.text, passage.heading) for passage in passages}
