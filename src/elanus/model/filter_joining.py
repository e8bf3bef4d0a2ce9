"""Joins two filters with `and`, so that neither can widen the other or read its template values.

The commands use it too, which must start without NumPy. So it finds the few tokens that it needs without `expr`'s
lexer, and has to agree with that about where a string ends.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import count, filterfalse
from typing import Any, Final, NamedTuple

from elanus.base.runtime.cancellation import check_cancelled
from elanus.model.errors import BadParameterError

_TOKEN: Final = re.compile(
    r"""[rR](?:"[^"]*"|'[^']*')
    | "[^"\\]*+(?>\\.[^"\\]*+)*+" | '[^'\\]*+(?>\\.[^'\\]*+)*+'
    | \{\s*+(?P<template>[A-Za-z_]\w*+)\s*+\}
    | (?P<name>[A-Za-z_]\w*)
    | (?P<opening>\() | (?P<closing>\)) | (?P<quote>["'])""",
    re.VERBOSE | re.ASCII,
)
"""A raw string, a string, a placeholder, a name, a parenthesis, or the quote of a string that does not end."""
_LIMITERS: Final = ("random_sample", "element_filter")
"""The functions that must be the last operand of an `and`."""


class TemplatedFilter(NamedTuple):
    """A filter's text, and the values of its `{name}` placeholders."""

    text: str
    templates: dict[str, Any]


def join_filters(shared: TemplatedFilter, own: TemplatedFilter) -> TemplatedFilter:
    """Return the filter that matches the rows which both match. Raises BadParameterError if either is malformed."""
    if not own.text.strip():
        return shared
    if not shared.text.strip() or (shared.text == own.text and not shared.templates):
        return own
    shared_tokens, own_tokens = _scan_balanced(shared.text), _scan_balanced(own.text)
    own_names = {token["template"] for token in own_tokens}
    renamed = _rename_templates(shared, shared_tokens, own_names | own.templates.keys())
    texts = [renamed.text, own.text]
    if any(token["name"] for token in shared_tokens):
        texts.reverse()
    return TemplatedFilter(" and ".join(f"({text})" for text in texts), own.templates | renamed.templates)


def _scan_balanced(text: str) -> list[re.Match[str]]:
    """Return a filter's placeholders and limiters, if it cannot reach beyond parentheses around it like `a) or (b`."""
    tokens = []
    depth = lowest_depth = 0
    for token in _TOKEN.finditer(text):
        check_cancelled()
        if token["quote"]:
            raise BadParameterError(f"a string in a filter does not end: it starts at character {token.start()}")
        depth += bool(token["opening"]) - bool(token["closing"])
        lowest_depth = min(lowest_depth, depth)
        if token["template"] or (token["name"] and token["name"].lower() in _LIMITERS):
            tokens.append(token)
    if lowest_depth < 0 or depth:
        raise BadParameterError("the parentheses of a filter do not match")
    return tokens


def _rename_templates(filter_: TemplatedFilter, tokens: Sequence[re.Match[str]], taken: set[str]) -> TemplatedFilter:
    """Return the filter with only the values that it uses, under names that are not `taken`."""
    unused_names = filterfalse(taken.__contains__, (f"shared_{number}" for number in count()))
    new_names: dict[str, str] = {}
    parts, position = [], 0
    for token in tokens:
        name = token["template"]
        if name is None:
            continue
        if name not in filter_.templates:
            raise BadParameterError(f"the value of expression template variable name {{{name}}} is not found")
        if name not in new_names:
            new_names[name] = next(unused_names)
        parts += [filter_.text[position : token.start("template")], new_names[name]]
        position = token.end("template")
    templates = {new_name: filter_.templates[name] for name, new_name in new_names.items()}
    return TemplatedFilter("".join(parts) + filter_.text[position:], templates)
