"""Parses JSON paths and replaces the values at them.

A path is what follows the field name in a filter, in strict syntax: `["profile"][1]["age"]`. Everything off the path is
preserved as written, down to the digits of its numbers. Of duplicate keys, only the last is kept.
"""

from __future__ import annotations

import re
from typing import Any, Final, NoReturn

import msgspec
import numpy as np
import pyarrow as pa

from elanus.model.columns import Column
from elanus.model.errors import BadParameterError
from elanus.model.schema import FieldSchema
from elanus.model.schema_limits import SchemaLimits
from elanus.rows.validate_column import validate_column_values

type Steps = tuple[str | int, ...]
"""A path as object keys and array indexes."""
STEPS_MAX: Final = 64
INDEX: Final = r"0|[1-9][0-9]{0,8}"
_STEP: Final = re.compile(rf'\[(?:({INDEX})|("(?:[^"\\]|\\.)*"))\]')
_OBJECT: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_LIST: Final = msgspec.json.Decoder(list[msgspec.Raw])
_ENCODER: Final = msgspec.json.Encoder()
_NULL: Final = b"null"


def json_steps(path: str) -> Steps:
    """Parse a path into its steps. Raises BadParameterError if it is malformed."""
    steps: list[str | int] = []
    end = 0
    while (found := _STEP.match(path, end)) and len(steps) < STEPS_MAX:
        end = found.end()
        try:
            steps.append(int(found[1]) if found[1] else msgspec.json.decode(found[2], type=str))
        except msgspec.DecodeError:
            break
    if not steps or end < len(path):
        raise BadParameterError(
            f"path {path!r} is not a valid JSON path", expected=f'["key"] and [0], up to {STEPS_MAX} of them'
        )
    return tuple(steps)


def with_values(
    field: FieldSchema,
    steps: Steps,
    keys: Column,
    current: Column,
    payload: Column,
    *,
    creates_objects: bool = False,
    limits: SchemaLimits,
) -> Column:
    """Replace the value at `steps` in each document with that row's `payload`.

    With `creates_objects`, an object on the path that is missing or null starts empty.
    """
    documents = current.values.tolist()
    if current.valid is not None:
        documents = np.where(current.valid, np.array(documents, object), _NULL).tolist()
    rows = zip(keys.values.tolist(), documents, payload.values.tolist(), strict=True)
    changed = [_Change(field.name, steps, key, value, creates_objects).of(document, 0) for key, document, value in rows]
    return validate_column_values(field, Column(pa.array(changed, pa.large_binary())), limits=limits)


class _Change:
    """A replacement in the document of one row; `key` is its primary key, for errors."""

    def __init__(self, field: str, steps: Steps, key: Any, value: bytes, creates_objects: bool) -> None:
        self._creates_objects = creates_objects
        self._field = field
        self._steps = steps
        self._key = key
        self._value = value

    def of(self, document: Any, depth: int) -> bytes:
        """Return `document`, the value `depth` steps down the path, with the replacement applied."""
        if depth == len(self._steps):
            return self._value
        step, is_last = self._steps[depth], depth + 1 == len(self._steps)
        if self._creates_objects and isinstance(step, str) and bytes(document) == _NULL:
            document = b"{}"
        held: Any
        try:
            held = _OBJECT.decode(document) if isinstance(step, str) else _LIST.decode(document)
        except msgspec.DecodeError:
            self._refuse(depth, "no object" if isinstance(step, str) else "no list")
        if isinstance(step, int) and step >= len(held):
            self._refuse(depth + 1, "not there")
        if isinstance(step, str) and step not in held:
            if not is_last and not self._creates_objects:
                self._refuse(depth + 1, "not there")
            held[step] = _NULL
        held[step] = msgspec.Raw(self.of(held[step], depth + 1))
        return _ENCODER.encode(held)

    def _refuse(self, depth: int, what: str) -> NoReturn:
        path = "".join(f"[{_ENCODER.encode(step).decode()}]" for step in self._steps[:depth])
        raise BadParameterError(
            f"{self._field}{path} of row {self._key!r} is {what}: a path leads through what is there to a place in a "
            f"list, or to a key of an object, which may be new"
        )
