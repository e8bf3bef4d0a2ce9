"""Suggests the nearest names for a wrong one. They come from the user's own calls, so they reveal nothing hidden."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, Final

from elanus.app.commands.terminal import escape_controls

type Post = Callable[[str, Mapping[str, Any]], Any]

SUGGESTED_NAMES_MAX: Final = 3
LISTED_NAMES_MAX: Final = 12
# These are Milvus's messages, whose text is fixed.
_DATABASE: Final = re.compile(r"database not found\[database=(.*?)\]")
_COLLECTION: Final = re.compile(r"can't find collection|collection not found")
_DENIED: Final = re.compile(r"permission deny")
_FIELD: Final = re.compile(r"fieldName\((.*?)\) not found|field (.+?) not exist(?!; the fields are)")


def is_about_a_name(message: str) -> bool:
    """Return whether a misspelt name may have caused an error."""
    return any(pattern.search(message) for pattern in (_DATABASE, _COLLECTION, _DENIED, _FIELD))


def suggest_names(post: Post, message: str, collection: str) -> str:
    """Return the text to append to such an error. Raises ElanusError if the names cannot be listed."""
    if match := _DATABASE.search(message):
        return format_hint(match[1], post("/v2/vectordb/databases/list", {}), "databases")
    if match := _FIELD.search(message):
        reply = post("/v2/vectordb/collections/describe", {"collectionName": collection, "schemaOnly": True})
        fields = [*reply["fields"], *(reply.get("structFields") or ())]
        return format_hint(match[1] or match[2], [field["name"] for field in fields], "fields")
    # A user with grants on single collections is denied any other name, whether it exists or not.
    return collection and format_hint(collection, post("/v2/vectordb/collections/list", {}), "collections")


def format_hint(wrong_name: str, names: Sequence[str], plural: str) -> str:
    """Return a clause with the nearest of `names`, or else the first ones. It is empty if the name is among them."""
    if not names or wrong_name in names:
        return ""
    by_lower_case = {name.lower(): name for name in names}
    if nearest := get_close_matches(wrong_name.lower(), by_lower_case, SUGGESTED_NAMES_MAX):
        return escape_controls(f"; did you mean {' or '.join(by_lower_case[name] for name in nearest)}?")
    return format_names(names, plural)


def format_names(names: Sequence[str], plural: str) -> str:
    """Return a clause with the first of `names`, or an empty string if there are none."""
    rest = f" and {len(names) - LISTED_NAMES_MAX:,} more" if len(names) > LISTED_NAMES_MAX else ""
    return escape_controls(f"; the {plural} are {', '.join(names[:LISTED_NAMES_MAX])}{rest}") if names else ""
