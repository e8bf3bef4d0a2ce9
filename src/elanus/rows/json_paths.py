"""Places in JSON documents, and other values put there.

A path is what follows the field's name in a filter, spelled strictly: `["profile"][1]["age"]`. What is not on the way
stays as it was written, down to the digits of its numbers; of equal keys the last one counts, and stays.
"""

from __future__ import annotations

import re
from typing import Any, Final, NoReturn, TypeAlias

import msgspec
import pyarrow as pa

from elanus.model.columns import Column
from elanus.model.errors import BadParameterError
from elanus.model.schema import FieldSchema
from elanus.rows.validate_column import checked_values

Steps: TypeAlias = tuple[str | int, ...]
"""Keys of objects and places in lists."""
STEPS_MAX: Final = 64
INDEX: Final = r"0|[1-9][0-9]{0,8}"
_STEP: Final = re.compile(rf'\[(?:({INDEX})|("(?:[^"\\]|\\.)*"))\]')
_OBJECT: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_LIST: Final = msgspec.json.Decoder(list[msgspec.Raw])
_ENCODER: Final = msgspec.json.Encoder()


def json_steps(path: str) -> Steps:
    """The steps of a path. BadParameterError."""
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
            f"path {path!r} is none in a JSON field", expected=f'["key"] and [0], up to {STEPS_MAX} of them'
        )
    return tuple(steps)


def with_values(field: FieldSchema, steps: Steps, keys: Column, current: Column, payload: Column) -> Column:
    """The documents with the value in the same row of `payload` at this place."""
    rows = zip(*(column.values.tolist() for column in (keys, current, payload)), strict=True)
    changed = [_Change(field.name, steps, key, value).of(document, 0) for key, document, value in rows]
    return checked_values(field, Column(pa.array(changed, pa.large_binary())))


class _Change:
    """Of one document, which belongs to the row with this key."""

    def __init__(self, field: str, steps: Steps, key: Any, value: bytes) -> None:
        self._field = field
        self._steps = steps
        self._key = key
        self._value = value

    def of(self, document: Any, depth: int) -> bytes:
        """What stands `depth` steps down the path, changed."""
        if depth == len(self._steps):
            return self._value
        step, is_last = self._steps[depth], depth + 1 == len(self._steps)
        held: Any
        try:
            held = _OBJECT.decode(document) if isinstance(step, str) else _LIST.decode(document)
        except msgspec.DecodeError:
            self._refuse(depth, "no object" if isinstance(step, str) else "no list")
        if isinstance(step, int) and step >= len(held):
            self._refuse(depth + 1, "not there")
        if isinstance(step, str) and step not in held:
            if not is_last:
                self._refuse(depth + 1, "not there")
            held[step] = b""
        held[step] = msgspec.Raw(self.of(held[step], depth + 1))
        return _ENCODER.encode(held)

    def _refuse(self, depth: int, what: str) -> NoReturn:
        path = "".join(f"[{_ENCODER.encode(step).decode()}]" for step in self._steps[:depth])
        raise BadParameterError(
            f"{self._field}{path} of row {self._key!r} is {what}: a path leads through what is there to a place in a "
            f"list, or to a key of an object, which may be new"
        )
