"""Index parameter declarations: parsing, valid ranges, and Milvus's error messages.

Build parameters arrive as strings and search parameters as JSON values; one declaration handles both.
"""

from __future__ import annotations

import json
import math
import re
import sys
from typing import Final

import msgspec

from elanus.base.parse_int import parse_int64
from elanus.index.errors import IndexParameterError, SearchParameterError

INT32_MAX: Final = 2**31 - 1
FLOAT32_MAX: Final = 340282346638528859811704183484516925440.0
INTEGER: Final = re.compile(r"[+-]?\d+")


class IntegerParameter(msgspec.Struct, frozen=True, tag="integer"):
    """An integer parameter in [low, high]. A `default` of None lets the index choose."""

    name: str
    low: int
    high: int
    default: int | None = None

    def parse(self, text: str) -> int:
        """Parse a build parameter. Raises IndexParameterError if it is invalid."""
        text = text.strip()
        if text.lower() in ("true", "false"):
            raise IndexParameterError(f"invalid integer value, key: '{self.name}', value: '{text}': invalid parameter")
        if not INTEGER.fullmatch(text):
            raise IndexParameterError(f"wrong data type in json, key: '{self.name}', value: '{text}'")
        value = parse_int64(text.removeprefix("+"))
        if value is None or not self.low <= value <= self.high:
            raise IndexParameterError(self._out_of_range(text if value is None else value))
        return value

    def check(self, value: object) -> int:
        """Validate a search parameter, which may be in quotes. Raises SearchParameterError if it is invalid."""
        value = unquote_integer(value)
        if isinstance(value, bool) or not isinstance(value, int):
            raise SearchParameterError(
                f"Type conflict in json: param '{self.name}' ({_as_json(value)}) should be integer"
            )
        if not self.low <= value <= self.high:
            raise SearchParameterError(self._out_of_range(value))
        return value

    def _out_of_range(self, value: int | str) -> str:
        return f"Out of range in json: param '{self.name}' ({value}) should be in range [{self.low}, {self.high}]"


class NumberParameter(msgspec.Struct, frozen=True, tag="number"):
    """A float in [low, high], or in [low, high) if `is_open`.

    With `is_lenient`, an out-of-range search value falls back to the default.
    """

    name: str
    low: float
    high: float
    default: float | None = None
    is_open: bool = False
    is_lenient: bool = False

    def parse(self, text: str) -> float:
        """Parse a build parameter. Raises IndexParameterError if it is invalid."""
        try:
            value = float(text)
        except ValueError:
            raise IndexParameterError(f"wrong data type in json, key: '{self.name}', value: '{text}'") from None
        if not self._holds(value):
            raise IndexParameterError(self._out_of_range(text.strip()))
        return value

    def check(self, value: object) -> float:
        """Validate a search parameter. Numeric strings are accepted, as in Milvus."""
        if isinstance(value, str):
            value = _as_number(value)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise SearchParameterError(
                f"Type conflict in json: param '{self.name}' ({_as_json(value)}) should be a number"
            )
        if not self._holds(value) or sys.float_info.max < abs(value) < math.inf:
            if self.is_lenient and self.default is not None:
                return self.default
            raise SearchParameterError(self._out_of_range(_as_json(value)))
        return float(value)

    def _holds(self, value: float) -> bool:
        return self.low <= value < self.high or (value == self.high and not self.is_open)

    def _out_of_range(self, value: str) -> str:
        end = ")" if self.is_open else "]"
        limits = f"[{self.low:f}, {self.high:f}{end}"
        return f"Out of range in json: param '{self.name}' ({value}) should be in range {limits}"


class FlagParameter(msgspec.Struct, frozen=True, tag="flag"):
    """A boolean parameter."""

    name: str
    default: bool | None = None

    def parse(self, text: str) -> bool:
        """Parse a build parameter. Raises IndexParameterError if it is invalid."""
        if text.strip().lower() not in ("true", "false"):
            raise IndexParameterError(self._not_boolean(text))
        return text.strip().lower() == "true"

    def check(self, value: object) -> bool:
        """Validate a search parameter. The strings "true" and "false" are accepted too."""
        if isinstance(value, str) and value.lower() in ("true", "false"):
            return value.lower() == "true"
        if not isinstance(value, bool):
            raise SearchParameterError(self._not_boolean(value))
        return value

    def _not_boolean(self, value: object) -> str:
        return f"Type conflict in json: param '{self.name}' ({_as_json(value)}) should be a boolean"


class ChoiceParameter(msgspec.Struct, frozen=True, tag="choice"):
    """A parameter whose value is one of `choices`, matched in any case and returned in its canonical spelling.

    `refusal` is the error message for any other value, with `{}` standing for that value.
    """

    name: str
    choices: tuple[str, ...]
    default: str | None = None
    refusal: str = "invalid value: {}"

    def parse(self, text: str) -> str:
        """Parse a build parameter. Raises IndexParameterError if it is invalid."""
        choice = self._find(text)
        if choice is None:
            raise IndexParameterError(self.refusal.format(text))
        return choice

    def check(self, value: object) -> str:
        """Validate a search parameter. Raises SearchParameterError if it is invalid."""
        choice = self._find(value)
        if choice is None:
            raise SearchParameterError(self.refusal.format(value))
        return choice

    def _find(self, value: object) -> str | None:
        text = str(value).strip().upper()
        return next((choice for choice in self.choices if choice.upper() == text), None)


type Parameter = IntegerParameter | NumberParameter | FlagParameter | ChoiceParameter
type Setting = bool | int | float | str
"""The parsed value of a parameter."""


def unquote_integer(value: object) -> object:
    """Return the Int64 that a string spells, as Milvus reads a search parameter. Return any other value as it is."""
    if isinstance(value, str) and INTEGER.fullmatch(text := value.strip()):
        number = parse_int64(text.removeprefix("+"))
        return value if number is None else number
    return value


def _as_json(value: object) -> str:
    return json.dumps(value, default=str)


def _as_number(text: str) -> float | str:
    try:
        return float(text)
    except ValueError:
        return text
