"""Refuses a page of a long read if one of its names meant something else at its timestamp.

Every page is bound to today's schema. So a name would otherwise move silently from a dynamic key to a field that was
added since, from a dropped field to a dynamic key, or to a new field of the same name.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from elanus.expr.errors import FilterError
from elanus.expr.parsing.lexer import tokenize
from elanus.model.errors import RequestError
from elanus.model.requests import QueryRequest, SearchRequest
from elanus.model.schema import DYNAMIC_FIELD_NAME
from elanus.nodes.proxy.collection_info import CollectionEntry

_ALL_FIELDS: Final = "*"
_NAME: Final = re.compile(r"(?<![$\w\[\"'])[$\w]++(?!\()")
"""In an output or an order: a word that is neither a function nor within brackets."""


def with_past_names[R: (SearchRequest, QueryRequest)](entry: CollectionEntry, request: R, timestamp: int) -> R:
    """Return the request with the fields that `*` meant at the timestamp. Raises RequestError for a changed name.

    The filter is left to `check_past_filter`.
    """
    if timestamp >= entry.view.name_changes.last_changed_at:
        return request
    _check_request(entry, request, timestamp)
    if _ALL_FIELDS not in request.output_fields:
        return request
    return replace(request, output_fields=_expand_outputs(entry, request.output_fields, timestamp))


def _check_request(entry: CollectionEntry, request: SearchRequest | QueryRequest, timestamp: int) -> None:
    names = {name for output in request.output_fields for name in _NAME.findall(output)}
    if DYNAMIC_FIELD_NAME in request.output_fields:  # The reader gets both a key and the field, as in an export.
        _check_dropped(entry, names, timestamp)
        names.clear()
    names.update(_NAME.findall(request.params.get("order_by_fields", "")))
    names.update(_NAME.findall(request.params.get("group_by_fields", "")))
    if isinstance(request, SearchRequest):
        for function in request.function_score.functions if request.function_score is not None else ():
            names.update(_NAME.findall(",".join(function.input_field_names)))
        searched = request.params.get("anns_field", "")
        names.update(_NAME.findall(searched) or (field.name for field in entry.schema.vector_fields))
    _check_names(entry, names, timestamp)


def _expand_outputs(entry: CollectionEntry, outputs: tuple[str, ...], timestamp: int) -> tuple[str, ...]:
    """Replace `*` by the names of all fields, except those that would hide a dynamic key of that time."""
    changes = entry.view.name_changes
    if timestamp < changes.last_dropped_at:
        raise _changed(_ALL_FIELDS, "a field was dropped")
    fields = sorted(entry.schema.fields, key=lambda field: field.field_id)
    names = dict.fromkeys(field.struct_name or field.name for field in fields if not field.holds_terms)
    expanded = (name for name in names if timestamp >= changes.shadowed_at.get(name, 0))
    return (*expanded, *(name for name in outputs if name != _ALL_FIELDS))


def check_past_filter(entry: CollectionEntry, text: str, timestamp: int) -> None:
    """Raise RequestError if a name in the filter meant something else at the timestamp."""
    if timestamp < entry.view.name_changes.last_changed_at:
        _check_names(entry, set(_list_filter_names(text)), timestamp)


def _list_filter_names(text: str) -> Iterator[str]:
    """Go by the tokens, since a bound filter has lost the names of comparisons that can never hold."""
    try:
        tokens = tokenize(text)
    except FilterError:
        return  # The read reports it.
    for token, following in pairwise(tokens):
        if token.kind in ("name", "chain") and following.kind not in ("(", "string"):  # Else a function, or `ISO`.
            yield token.value[0]


def _check_names(entry: CollectionEntry, names: set[str], timestamp: int) -> None:
    _check_dropped(entry, names, timestamp)
    for name in sorted(names):
        if timestamp < entry.view.name_changes.shadowed_at.get(name, 0):
            raise _changed(
                name, f'it was a dynamic key, and a field of that name was added; the key is $meta["{name}"]'
            )


def _check_dropped(entry: CollectionEntry, names: Iterable[str], timestamp: int) -> None:
    changes = entry.view.name_changes
    for name in sorted(names):
        if timestamp < max(changes.forgotten_at, changes.dropped_at.get(name, 0)):
            raise _changed(name, "a field was dropped")
        is_dynamic_key = name not in entry.fields and not entry.schema.fields_of(name)
        if is_dynamic_key and timestamp < changes.dropped_at.get(DYNAMIC_FIELD_NAME, 0):
            raise _changed(name, "the dynamic field was dropped")


def _changed(name: str, cause: str) -> RequestError:
    return RequestError(f"`{name}` meant something else at this read's timestamp ({cause}): begin the read again")
