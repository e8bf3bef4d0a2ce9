"""Turns a filter's literals into template values, so that filters which differ only in them share one parse tree."""

from __future__ import annotations

import re
from typing import Any, Final

TEXT_CHARACTERS_MAX: Final = 1000
_NAME: Final = "_literal"
_STRING: Final = r"""(?:"[^"\r\n]*"|'[^'\r\n]*')"""
_SCALAR: Final = rf"(?:{_STRING}|-?(?:0|[1-9][0-9]{{0,17}})(?:\.[0-9]+)?)"
_SCALARS: Final = re.compile(_SCALAR)
_TOKENS: Final = re.compile(
    rf"""{_STRING}
    | (?: ([=!<>]=|[<>]) [ ]* ({_SCALAR}) | ([ ](?:in|IN)) [ ]* \[ [ ]* ({_SCALAR} (?:,[ ]*{_SCALAR})*) [ ]* \] )
      (?= [ ]* (?:\Z|\)|&&|\|\|) | [ ]+ (?:and|or|AND|OR) [ (] )
    | ((?i:_match) \( \w+ ,) [ ]* ({_STRING}) (?=[,)])
    | ((?i:_contains_a(?:ny|ll)) \( \w+ (?:\[{_STRING}\])* ,) [ ]* \[ ({_SCALAR} (?:,[ ]*{_SCALAR})*) \] (?=\))""",
    re.VERBOSE,
)
"""A string, which is skipped; or an operator and its whole right-hand side, if that is a literal or a list of them;
or the field and the query of a text match; or the field and the list of a containment test."""


def split_literals(text: str) -> tuple[str, dict[str, Any]]:
    """Return the text with a template in place of each plain literal that something is compared with, and the values.

    If the result binds, it means what the text does. If not, bind the text, whose errors quote what the user wrote.
    """
    values: dict[str, Any] = {}
    if len(text) > TEXT_CHARACTERS_MAX or "\\" in text or _NAME in text:
        return text, values

    def replace(match: re.Match[str]) -> str:
        comparison, scalar, membership, listed, matched_field, query, container, elements = match.groups()
        if elements:
            membership, listed = container, elements
        if query:
            comparison, scalar = matched_field, query
        if not (scalar or listed):
            return match[0]
        name = f"{_NAME}{len(values)}"
        values[name] = _value_of(scalar) if scalar else list(map(_value_of, _SCALARS.findall(listed)))
        return f"{comparison or membership} {{{name}}}"

    return _TOKENS.sub(replace, text), values


def _value_of(literal: str) -> int | float | str:
    return literal[1:-1] if literal[0] in "\"'" else float(literal) if "." in literal else int(literal)


def is_split_literal(template_name: str) -> bool:
    """Return whether `split_literals` made this template."""
    return template_name.startswith(_NAME)
