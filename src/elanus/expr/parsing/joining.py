"""Joins two filters with `and`, so that neither can widen the other or read its template values."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, count
from typing import Any, Final, NamedTuple

from elanus.expr.errors import FilterError
from elanus.expr.parsing.lexer import Token, tokenize

_LIMITERS: Final = ("random_sample", "element_filter")
"""The functions that must be the last operand of an `and`."""


class TemplatedFilter(NamedTuple):
    """A filter's text, and the values of its `{name}` placeholders."""

    text: str
    templates: dict[str, Any]


def join_filters(shared: TemplatedFilter, own: TemplatedFilter) -> TemplatedFilter:
    """Return the filter that matches the rows which both match. Raises FilterError if either is malformed."""
    if not own.text.strip():
        return shared
    if not shared.text.strip():
        return own
    shared_tokens, own_tokens = _tokenize_balanced(shared.text), _tokenize_balanced(own.text)
    own_names = {token.value for token in own_tokens if token.kind == "template"}
    renamed = _rename_templates(shared, shared_tokens, own_names | own.templates.keys())
    texts = [renamed.text, own.text]
    if any(token.kind == "name" and token.value[0].lower() in _LIMITERS for token in shared_tokens):
        texts.reverse()
    return TemplatedFilter(" and ".join(f"({text})" for text in texts), own.templates | renamed.templates)


def _tokenize_balanced(text: str) -> list[Token]:
    """Return the tokens of a filter that cannot close a parenthesis around it, as `a) or (b` would."""
    tokens = tokenize(text)
    depths = list(accumulate((token.kind == "(") - (token.kind == ")") for token in tokens))
    if min(depths) < 0 or depths[-1]:
        raise FilterError("the parentheses of a filter do not match")
    return tokens


def _rename_templates(filter_: TemplatedFilter, tokens: Sequence[Token], taken: set[str]) -> TemplatedFilter:
    """Return the filter with only the values that it uses, under names that are not `taken`."""
    unused_names = (name for number in count() if (name := f"shared_{number}") not in taken)
    new_names: dict[str, str] = {}
    parts, position = [], 0
    for token in tokens:
        if token.kind != "template":
            continue
        if token.value not in filter_.templates:
            raise FilterError(f"the value of expression template variable name {{{token.value}}} is not found")
        if token.value not in new_names:
            new_names[token.value] = next(unused_names)
        parts += [filter_.text[position : token.start], new_names[token.value]]
        position = token.start + len(token.value)  # The token starts at the name, after the brace.
    templates = {new_name: filter_.templates[name] for name, new_name in new_names.items()}
    return TemplatedFilter("".join(parts) + filter_.text[position:], templates)
