"""The command that an import suggests at its end."""

from __future__ import annotations

import argparse
import shlex

from elanus.app.commands.connection_args import format_source
from elanus.client.text_plan import list_text_sources
from elanus.exchange.schema.proposal import PLACEHOLDER
from elanus.model.schema import CollectionSchema


def describe_next_step(args: argparse.Namespace, schema: CollectionSchema) -> str:
    """Return a sentence with the command that searches the collection, or lists its rows if it has nothing to rank."""
    source = format_source(args, args.to)
    if list_text_sources(schema):
        return f'Search them with: elanus search {schema.name} "WORDS" {source}'
    vectors = [field.name for field in schema.vector_fields if field.name.rstrip("_") != PLACEHOLDER]
    if not vectors:
        return f"List them with: elanus query {schema.name} {source}"
    field = f" --field {shlex.quote(vectors[0])}" if len(schema.vector_fields) > 1 else ""
    return f"Search them with: elanus search {schema.name} --like KEY{field} {source}"
