"""Prints a proposal as a short TOML document, and reads it back."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from elanus.exchange.schema.proposal import Proposal, ProposalError, convert_proposal

_BARE: Final = re.compile(r"[\w-]+", re.ASCII)
"""A TOML key that needs no quotes."""


def read_proposal(text: str) -> Proposal:
    """Parse and validate the TOML that `format_proposal` writes. Raises ProposalError."""
    try:
        return convert_proposal(tomllib.loads(text))
    except tomllib.TOMLDecodeError as error:
        raise ProposalError(f"invalid import schema: {error}") from None


def format_proposal(proposal: Proposal, examples: Mapping[str, Sequence[str]], notes: Sequence[str] = ()) -> str:
    """Format the proposal as TOML, with example values of each field in comments."""
    lines = [f"# {_one_line(note)}" for note in notes]
    plain = {"collection": proposal.collection, "decimal": proposal.decimal, "dates": str(proposal.dates)}
    roles: dict[str, Any] = {"words": proposal.words, "analyzer": proposal.words and proposal.analyzer}
    roles |= {"fold_accents": proposal.analyzers and proposal.fold_accents, "embed": proposal.embed}
    optional = ("extra_embed", "extra_words", "more_words", "model", "ingestion_prompt", "search_prompt", "dynamic")
    roles |= {name: getattr(proposal, name) for name in optional}
    lines += [f"{name} = {_toml(value)}" for name, value in (plain | roles).items() if value]
    lines += ["", "[fields]"]
    heads = {
        name: f"{name if _BARE.fullmatch(name) else _toml(name)} = {_toml(msgspec.to_builtins(field))}"
        for name, field in proposal.fields.items()
    }
    width = min(70, max(map(len, heads.values())))
    for name, head in heads.items():
        values = "  ".join(_example(value) for value in examples.get(name, ()))
        lines.append(f"{head:<{width}}  # {values}" if values else head)
    return "\n".join(lines) + "\n"


def _toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{name} = {_toml(one)}" for name, one in value.items()) + "}"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def _one_line(value: str) -> str:
    return " ".join("".join(one if one.isprintable() else " " for one in value).split())


def _example(value: str) -> str:
    text = _one_line(value)
    return text if len(text) <= 24 else f"{text[:23]}…"
