"""Parses function parameters, which are strings with case-insensitive names."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from elanus.base.parse_int import parse_int64
from elanus.model.errors import RequestError

BOOLEANS: Final[Mapping[str, bool]] = {
    **dict.fromkeys(("1", "t", "T", "TRUE", "true", "True"), True),
    **dict.fromkeys(("0", "f", "F", "FALSE", "false", "False"), False),
}


def lowercase_keys(params: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters with lower-case names."""
    return {key.lower(): value for key, value in params.items()}


class Parameters:
    """Typed access to parameters. A missing or empty one gives the default; an invalid one raises RequestError."""

    def __init__(self, params: Mapping[str, str]) -> None:
        self._provided = lowercase_keys(params)

    def text(self, name: str, default: str = "") -> str:
        """Return a string parameter."""
        return self._provided.get(name) or default

    def truth(self, name: str, *, default: bool = False) -> bool:
        """Return a boolean parameter, in any spelling that Milvus accepts."""
        text = self.text(name, str(default))
        if text not in BOOLEANS:
            raise RequestError(f"[{name} param's value: {text}] is invalid, only supports: [true/false]")
        return BOOLEANS[text]

    def choice(self, name: str, choices: Sequence[str], default: str = "") -> str:
        """Return a parameter that must be one of `choices`."""
        text = self.text(name, default)
        if text and text not in choices:
            raise RequestError(f"[{name} param's value: {text}] is invalid, only supports [{'/'.join(choices)}]")
        return text

    def count(self, name: str, default: int) -> int:
        """Return a positive integer parameter."""
        text = self.text(name, str(default))
        number = parse_int64(text)
        if number is None:
            raise RequestError(f"[{name} param's value: {text}] is not a valid number")
        if number <= 0:
            raise RequestError(f"[{name} param's value: {text}] must be greater than 0")
        return number
