"""Filter constants: folding at bind time, casting to a column's type, and formatting for error messages.

Integers are 64-bit and wrap around. `/` truncates toward zero and `%` takes the dividend's sign, as in Go and C.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from typing import Any, Final

import numpy as np

from elanus.expr.errors import FilterError
from elanus.model.types import DataType

COMPARISONS: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
FLIPPED: Final = {"==": "==", "!=": "!=", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
ARITHMETIC_NAMES: Final = {"+": "add", "-": "subtract", "*": "multiply", "/": "divide", "%": "modulo"}
BITWISE: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "&": operator.and_,
    "|": operator.or_,
    "^": operator.xor,
    "<<": operator.lshift,
    ">>": operator.rshift,
}
"""Bitwise operators, defined for integers only. `>>` keeps the sign."""
SHIFTS: Final = ("<<", ">>")
SHIFT_BITS_MAX: Final = 63


def wrap(value: int) -> int:
    """Wrap `value` to a signed 64-bit integer."""
    return (value + (1 << 63)) % (1 << 64) - (1 << 63)


def is_number(value: object) -> bool:
    """Return whether `value` is an int or float, excluding bool."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def type_of(value: object) -> DataType:
    """Return the type of a literal, as reported in error messages."""
    match value:
        case bool():
            return DataType.BOOL
        case int():
            return DataType.INT64
        case float():
            return DataType.DOUBLE
        case str():
            return DataType.VARCHAR
    return DataType.ARRAY


def format_constant(value: object) -> str:
    """Format a constant as Milvus's messages do: `int64_val:5`."""
    match value:
        case bool():
            return f"bool_val:{str(value).lower()}"
        case int():
            return f"int64_val:{value}"
        case float():
            return f"float_val:{value:g}"
        case str():
            return f'string_val:"{value}"'
        case list():
            return f"array_val:{{{' '.join(f'array:{{{format_constant(item)}}}' for item in value[:8])}}}"
    return repr(value)


def cast(value: object, data_type: DataType) -> Any:
    """Cast `value` to `data_type`: np.float32 for FLOAT, unchanged for JSON. Raises FilterError on a mismatch."""
    if data_type is DataType.JSON:
        return value
    if data_type is DataType.BOOL and isinstance(value, bool):
        return value
    if data_type.is_integer and isinstance(value, int) and not isinstance(value, bool):
        return value
    if data_type.is_floating and is_number(value):
        if data_type is DataType.DOUBLE:
            return float(value)  # type: ignore[arg-type]
        with np.errstate(over="ignore"):
            return np.float32(value)  # type: ignore[arg-type]
    if data_type.is_string and isinstance(value, str):
        return value
    raise FilterError(f"cannot cast value to {data_type.label}, value: {format_constant(value)}")


def fold_comparison(left: Any, symbol: str, right: Any, text: str) -> bool:
    """Evaluate a comparison between two constants."""
    ordered = (is_number(left) and is_number(right)) or (isinstance(left, str) and isinstance(right, str))
    equality = symbol in ("==", "!=") and isinstance(left, bool) and isinstance(right, bool)
    if not ordered and not equality:
        raise FilterError(f"comparison operations cannot be applied to two incompatible operands: {text}")
    if isinstance(left, str):
        left, right = left.encode(), right.encode()
    return bool(COMPARISONS[symbol](left, right))


def fold_arithmetic(left: Any, symbol: str, right: Any) -> int | float:
    """Evaluate an arithmetic operation between two constants."""
    if symbol in BITWISE:
        return wrap(BITWISE[symbol](bits_of(left), check_bitwise_operand(symbol, right)))
    if not is_number(left) or not is_number(right):
        name = ARITHMETIC_NAMES.get(symbol, "power")
        raise FilterError(f"'{name}' can only be used between integer or floating or json field expressions")
    match symbol:
        case "**":
            return _power(left, right)
        case "/":
            return _divide(left, right)
        case "%":
            return _modulo(left, right)
    result: int | float = {"+": operator.add, "-": operator.sub, "*": operator.mul}[symbol](left, right)
    return wrap(result) if isinstance(result, int) else result


def bits_of(value: object) -> int:
    """Return the operand of a bitwise operation. Raises FilterError unless it is an integer."""
    if not isinstance(value, int) or isinstance(value, bool):
        raise FilterError("bitwise operations can only apply on integer types")
    return value


def check_bitwise_operand(symbol: str, value: object) -> int:
    """Return the right operand of a bitwise operator. Raises FilterError if the operator does not take it."""
    operand = bits_of(value)
    if symbol in SHIFTS and not 0 <= operand <= SHIFT_BITS_MAX:
        raise FilterError(f"shift amount must be in range [0, {SHIFT_BITS_MAX}], got {operand}")
    return operand


def _divide(left: int | float, right: int | float) -> int | float:
    if right == 0:
        raise FilterError("cannot divide by zero")
    if isinstance(left, int) and isinstance(right, int):
        quotient = abs(left) // abs(right)
        return wrap(quotient if (left < 0) == (right < 0) else -quotient)
    return left / right


def _modulo(left: int | float, right: int | float) -> int:
    if not isinstance(left, int) or not isinstance(right, int):
        raise FilterError("modulo can only apply on integer types")
    if right == 0:
        raise FilterError("cannot modulo by zero")
    remainder = abs(left) % abs(right)
    return -remainder if left < 0 else remainder


def _power(left: int | float, right: int | float) -> int | float:
    try:
        result = math.pow(left, right)
    except OverflowError:
        return math.inf
    except ValueError:
        return math.inf if left == 0 else math.nan
    if isinstance(left, int) and isinstance(right, int) and right >= 0 and abs(result) < 2.0**64:
        exact: int = left**right
        return exact if wrap(exact) == exact else result
    return result
