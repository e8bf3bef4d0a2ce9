"""Parses the JSON that describes an analyzer, with Milvus's error messages."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

import msgspec

from elanus.text.errors import AnalyzerError

Parameters: TypeAlias = Mapping[str, Any]


def decode_parameters(parameters: Parameters | str | None) -> dict[str, Any]:
    """Decode the parameters to a plain dict; None and an empty string give an empty one."""
    if not parameters:
        return {}
    try:
        text = parameters if isinstance(parameters, str) else msgspec.json.encode(parameters)
        found = msgspec.json.decode(text)
    except (msgspec.DecodeError, TypeError, OverflowError, RecursionError, UnicodeEncodeError) as error:
        raise AnalyzerError(f"invalid analyzer parameters: {error}") from None
    if not isinstance(found, dict):
        raise AnalyzerError(f"invalid analyzer parameters: a JSON object is needed, not {_kind(found)}")
    return found


def words(value: object, what: str) -> list[str]:
    """Return `value`. Raises AnalyzerError unless it is a list of strings."""
    if not isinstance(value, list):
        raise AnalyzerError(f"{what} should be array")
    if not all(isinstance(word, str) for word in value):
        raise AnalyzerError(f"{what} list item should be string")
    return value


def _kind(value: object) -> str:
    return {list: "an array", str: "a string", type(None): "null"}.get(type(value), "a value")
