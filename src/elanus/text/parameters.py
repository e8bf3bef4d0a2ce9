"""Parses the JSON that describes an analyzer, with Milvus's error messages."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from elanus.text.errors import AnalyzerError

type Parameters = Mapping[str, Any]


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


def normalize_parameters(parameters: Parameters | str | None) -> str:
    """Return the parameters as compact JSON with sorted keys. Stored versions of analyzers are hashes of this text."""
    try:
        return msgspec.json.encode(_sort_members(decode_parameters(parameters))).decode()
    except RecursionError:
        raise AnalyzerError("invalid analyzer parameters: they are nested too deeply") from None


def _sort_members(value: Any) -> Any:
    """Sort every object by its keys. msgspec's own sorting is quadratic for some orders."""
    if isinstance(value, dict):
        return {key: _sort_members(value[key]) for key in sorted(value)}
    return list(map(_sort_members, value)) if isinstance(value, list) else value


def words(value: object, what: str) -> list[str]:
    """Return `value`. Raises AnalyzerError unless it is a list of strings."""
    if not isinstance(value, list):
        raise AnalyzerError(f"{what} should be array")
    if not all(isinstance(word, str) for word in value):
        raise AnalyzerError(f"{what} list item should be string")
    return value


def _kind(value: object) -> str:
    return {list: "an array", str: "a string", type(None): "null"}.get(type(value), "a value")
