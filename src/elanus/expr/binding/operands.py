"""The kinds of bound sub-expression (terms), and the resolution of names and templates.

A term is a constant, an operand (one value per row), arithmetic on an operand, an array's length, or a predicate.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
import numpy as np

from elanus.base.chunked_numpy import LISTED_VALUES, split_list
from elanus.base.runtime.cancellation import check_cancelled
from elanus.expr.binding.bound_tree import MatchElements, Operand, OperandKind, Tree
from elanus.expr.binding.constant_folding import type_of
from elanus.expr.errors import FilterError
from elanus.expr.operators.timestamps import Interval
from elanus.expr.parsing import parse_tree
from elanus.expr.parsing.lexer import INT64_MAX, INT64_MIN
from elanus.model.elements import vector_bytes
from elanus.model.index import CastPath
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema
from elanus.model.types import DataType

_NULL_WORDS: Final = ("null", "NULL")
_NO_NULL: Final = "NULL literal is not supported in expressions; use '<field> is null' or '<field> is not null' instead"


class Constant(msgspec.Struct, frozen=True):
    """A value known at parse time."""

    value: Any
    is_template: bool = False
    is_bare_bool: bool = False
    """Unused. It was released, and no alias can add a field to a Struct."""


class ArithmeticTerm(msgspec.Struct, frozen=True):
    """`operand symbol constant`. `is_reversed` marks `constant symbol operand`, which cannot be compared."""

    operand: Operand
    symbol: str
    constant: Any
    is_reversed: bool = False


class LengthTerm(msgspec.Struct, frozen=True):
    """`array_length(operand)`, with `width` as in `LengthCompare`."""

    operand: Operand
    width: int = 0


class TimeTerm(msgspec.Struct, frozen=True):
    """`ISO '…'` in microseconds since the epoch."""

    microseconds: int


class IntervalTerm(msgspec.Struct, frozen=True):
    """`INTERVAL '…'`."""

    interval: Interval


class ShiftedTerm(msgspec.Struct, frozen=True):
    """A TIMESTAMPTZ field plus an interval."""

    operand: Operand
    interval: Interval


class Predicate(msgspec.Struct, frozen=True):
    """A boolean expression over rows.

    `sample` is set if it is and-ed with `random_sample`; `tree` is None if there is nothing else. `elements` is set if
    it is and-ed with `element_filter`, which is also part of `tree`.
    """

    tree: Tree | None
    sample: float | None = None
    elements: MatchElements | None = None


type Term = Constant | Operand | ArithmeticTerm | LengthTerm | TimeTerm | IntervalTerm | ShiftedTerm | Predicate


def label(term: Term) -> str:
    """Return the term's type name for error messages."""
    match term:
        case Constant(value):
            return type_of(value).label
        case Operand():
            return term.value_type.label
        case ArithmeticTerm(operand, _, constant):
            return type_of(constant).label if operand.value_type is DataType.JSON else operand.value_type.label
        case LengthTerm():
            return DataType.INT64.label
        case TimeTerm() | IntervalTerm() | ShiftedTerm():
            return DataType.TIMESTAMPTZ.label
    return DataType.BOOL.label


OPERANDS_MAX: Final = 64
OPERAND_CHARACTERS_MAX: Final = 256
"""What a resolver remembers."""


class NameResolver:
    """Resolves identifiers against one schema. Threads may share it."""

    __slots__ = ("_casts", "_dynamic", "_fields", "_operands", "_structs")

    def __init__(self, schema: CollectionSchema, casts: Sequence[CastPath]) -> None:
        """`casts` are the JSON paths whose numeric strings are compared as numbers."""
        self._casts = frozenset((cast.field_id, cast.path) for cast in casts)
        self._fields = {field.name: field for field in schema.fields}
        self._structs = frozenset(struct.name for struct in schema.structs)
        self._dynamic = schema.dynamic
        self._operands: dict[tuple[str, tuple[object, ...]], Operand] = {}

    def resolve(self, node: parse_tree.Name, text: str) -> Operand:
        """Resolve a name to an operand. An undeclared name is a key of the dynamic field, if there is one."""
        operand = self._operands.get((node.name, node.path))
        if operand is None:
            operand = self._resolve_anew(node, text)
            if len(self._operands) < OPERANDS_MAX and node.end - node.start <= OPERAND_CHARACTERS_MAX:
                self._operands[node.name, node.path] = operand
        return operand

    def _resolve_anew(self, node: parse_tree.Name, text: str) -> Operand:
        field = self._fields.get(node.name)
        if field is not None:
            return self._cast(_declared(field, node, text))
        if self._dynamic is None:
            raise FilterError(_NO_NULL if node.name in _NULL_WORDS else f"field {node.name} not exist")
        path = node.path if node.name == DYNAMIC_FIELD_NAME else (node.name, *node.path)
        return self._cast(Operand(OperandKind.JSON, self._dynamic.field_id, node.name, DataType.JSON, path=path))

    def _cast(self, operand: Operand) -> Operand:
        if (operand.field_id, operand.path) not in self._casts:
            return operand
        return msgspec.structs.replace(operand, numeric_texts=True)

    def field(self, name: str) -> FieldSchema | None:
        """Return the declared field with this name, or None."""
        return self._fields.get(name)

    def is_struct(self, name: str) -> bool:
        """Return whether `name` is a struct array."""
        return name in self._structs

    def struct_part(self, node: parse_tree.StructPart, text: str) -> Operand:
        """Resolve `struct[part]` or `struct[index][part]`."""
        field = self._fields.get(f"{node.struct}[{node.name}]")
        if field is None:
            shown = text[node.start : node.end]
            raise FilterError(f"json key must be enclosed in double quotes or single quotes: {shown}")
        path = () if node.index is None else (node.index,)
        return _declared(field, parse_tree.Name(node.start, node.end, field.name, path), text)

    def counted(self, struct: str) -> tuple[Operand, int]:
        """Return a sub-field for counting elements of a struct array, and its vector size in bytes, if any."""
        parts = [field for field in self._fields.values() if field.struct_name == struct]
        part = next((field for field in parts if field.data_type is DataType.ARRAY), parts[0])
        width = 0 if part.data_type is DataType.ARRAY else vector_bytes(part)
        return Operand(OperandKind.FIELD, part.field_id, struct, part.data_type, part.element_type), width

    def element(self, struct: str, part: str) -> Operand:
        """Resolve `$[part]`, which has one value per element of the struct array."""
        field = self._fields.get(f"{struct}[{part}]")
        if field is None:
            raise FilterError(f"field {part} not exist in struct {struct}")
        if field.data_type is not DataType.ARRAY:
            raise FilterError(f"$[{part}] of type {field.data_type.label} cannot be compared")
        return Operand(OperandKind.FIELD, field.field_id, f"$[{part}]", field.element_type)


def _declared(field: FieldSchema, node: parse_tree.Name, text: str) -> Operand:
    kind = field.data_type
    if kind is DataType.JSON:
        return Operand(OperandKind.JSON, field.field_id, field.name, kind, path=node.path)
    if kind is DataType.ARRAY and node.path:
        step = node.path[0]
        if len(node.path) != 1 or not isinstance(step, int):
            raise FilterError("can only access array field with integer index")
        return Operand(OperandKind.ELEMENT, field.field_id, field.name, kind, field.element_type, index=step)
    if node.path:
        raise FilterError(f"{kind.label} data type not supported accessed with []")
    return Operand(OperandKind.FIELD, field.field_id, field.name, kind, field.element_type, is_primary=field.is_primary)


def template_value(name: str, templates: Mapping[str, object]) -> Any:
    """Return the constant for `{name}`: a bool, int, float, str, or a list of those."""
    return _plain(template_object(name, templates))


def template_object(name: str, templates: Mapping[str, object]) -> object:
    """Return the value of `{name}` as it was sent. Raises FilterError if it is missing or nil."""
    if name not in templates:
        raise FilterError(f"the value of expression template variable name {{{name}}} is not found")
    value = templates[name]
    if value is None:
        raise FilterError(f"expression template variable value is nil, template name: {{{name}}}")
    return value


def _plain(value: object) -> Any:
    if isinstance(value, np.ndarray | np.generic):
        value = value.tolist()
    if isinstance(value, bool | float):
        return value
    if isinstance(value, int):
        if not INT64_MIN <= value <= INT64_MAX:
            raise FilterError(f"expression template value {value} is out of the range of Int64")
        return value
    if isinstance(value, str):
        return value if value.isascii() else require_unicode(value)
    if isinstance(value, list | tuple):
        if len(value) > LISTED_VALUES:
            return [item for part in split_list(value) for item in _plain(part)]
        kinds = set(map(type, value))
        if kinds == {str}:
            require_unicode("".join(value))
            return list(value)
        if kinds == {int} and min(value) >= INT64_MIN and max(value) <= INT64_MAX:
            return list(value)
        check_cancelled()
        return [_plain(item) for item in value]
    raise FilterError("expression elements can only be scalars")


def require_unicode(text: str) -> str:
    """Return `text`. Raises FilterError if it cannot be encoded as UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise FilterError("text is not valid UTF-8") from error
    return text
