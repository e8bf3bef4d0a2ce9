"""Index definitions: the indexes that users request on fields.

A JSON field, including the dynamic field, takes one index per path. `parse_path` parses a path as users write it: a
name followed by any number of bracketed quoted keys and array indexes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from elanus.model.errors import BadParameterError, RequestError
from elanus.model.schema import FieldSchema

GPU_CAGRA: Final = "GPU_CAGRA"
"""The one index type for a GPU that is served."""
JSON_PATH: Final = "json_path"
CAST_FUNCTION: Final = "json_cast_function"
MMAP: Final = "mmap.enabled"
_NAME: Final = re.compile(r"(?:[A-Za-z_]\w*|\$meta)", re.ASCII)
_STEP: Final = re.compile(r"""\[\s*(?:"([^"]*)"|'([^']*)'|(\d{1,18}))\s*\]""", re.ASCII)


def parse_path(text: str) -> tuple[str, ...]:
    """Parse a path into strings, name first; array indexes keep their brackets. Raises RequestError if malformed."""
    return tuple(f"[{step}]" if isinstance(step, int) else step for step in parse_steps(text))


def parse_steps(text: str) -> tuple[str | int, ...]:
    """Parse a path into its name, keys (str) and array indexes (int). Raises RequestError if malformed."""
    name = _NAME.match(text)
    steps: list[str | int] = [name.group()] if name else []
    at = name.end() if name else 0
    while name and at < len(text):
        step = _STEP.match(text, at)
        if step is None:
            break
        double, single, position = step.groups()
        steps.append(int(position) if position is not None else double if double is not None else single)
        at = step.end()
    if name is None or at < len(text):
        raise RequestError(f"cannot parse identifier: {text}")
    return tuple(steps)


def is_mapped(params: Mapping[str, str]) -> bool:
    """Return the value of `mmap.enabled`, which defaults to true."""
    return params.get(MMAP, "true").lower() != "false"


def path_in(params: Mapping[str, str], field_name: str) -> tuple[str, ...]:
    """Return the path that an index definition covers: its `json_path`, or else just the field name."""
    return parse_path(params[JSON_PATH]) if JSON_PATH in params else (field_name,)


# --- parameters as clients write them ---------------------------------------------------------------------------------
NESTED: Final = "params"
"""Some clients put type-specific index parameters in a JSON-encoded object under this key."""
_ALWAYS_APART: Final = frozenset(("index_type", "metric_type"))


def flatten_params(provided: Mapping[str, str]) -> dict[str, str]:
    """Merge the members of the JSON object under `NESTED` into the top level, where they take precedence.

    Raises BadParameterError if it is not a JSON object.
    """
    others = {key: value for key, value in provided.items() if key != NESTED}
    text = provided.get(NESTED)
    return {**others, **_members(text), NESTED: text} if text else others


def unflatten_params(params: Mapping[str, str]) -> dict[str, str]:
    """Undo `flatten_params` for reporting: return the parameters as the client gave them, plus later alterations.

    The index type and metric always appear at the top level.
    """
    members = _members(params.get(NESTED, "{}"))
    return {key: value for key, value in params.items() if key in _ALWAYS_APART or members.get(key) != value}


def _members(text: str) -> dict[str, str]:
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise BadParameterError(f"index params is not a JSON object: {error}") from error
    if not isinstance(found, dict):
        raise BadParameterError("index params is not a JSON object")
    return {key: value if isinstance(value, str) else json.dumps(value) for key, value in found.items()}


# --- cache warmup -----------------------------------------------------------------------------------------------------
class Warmup(StrEnum):
    """When an evictable file is fetched into the cache: during the load, shortly after it, or on first access."""

    SYNC = "sync"
    ASYNC = "async"
    DISABLE = "disable"


WARMUP: Final = "warmup"
WARMUP_DEFAULTS: Final = {
    "warmup.scalarField": Warmup.SYNC,
    "warmup.scalarIndex": Warmup.SYNC,
    "warmup.vectorField": Warmup.DISABLE,
    "warmup.vectorIndex": Warmup.SYNC,
}
"""Default policy per collection property. A field or index can override it with its own `warmup` parameter."""


def warmup_of(own: Mapping[str, str], key: str, collection: Mapping[str, str]) -> Warmup:
    """Return the warmup policy from a field's or index's parameters, falling back to the collection property `key`."""
    configured = own.get(WARMUP) or collection.get(key) or ""
    return Warmup(configured.lower()) if is_warmup(configured) else WARMUP_DEFAULTS[key]


def is_warmup(text: str) -> bool:
    """Return whether `text` names a warmup policy."""
    return text.lower() in list(Warmup)


class CastPath(msgspec.Struct, frozen=True):
    """A path in a JSON field whose numeric strings are compared as numbers."""

    field_id: int
    path: tuple[str | int, ...]


class IndexDefinition(msgspec.Struct, frozen=True, omit_defaults=True):
    """An index on a field. `params` holds all user parameters as strings, including `index_type` and `metric_type`."""

    index_id: int
    name: str
    field_id: int
    field_name: str
    params: dict[str, str]

    @property
    def path(self) -> tuple[str, ...]:
        """The indexed path; see `path_in`."""
        return path_in(self.params, self.field_name)

    @property
    def steps(self) -> tuple[str | int, ...]:
        """The indexed path as its name, keys and array indexes."""
        return parse_steps(self.params[JSON_PATH]) if JSON_PATH in self.params else (self.field_name,)

    def document_path(self, field: FieldSchema) -> tuple[str | int, ...]:
        """Return the indexed path relative to the documents of the JSON field."""
        return self.steps[1:] if self.steps[0] == field.name or not field.is_dynamic else self.steps

    @property
    def casts_texts(self) -> bool:
        """Whether the index casts numeric strings to numbers."""
        return CAST_FUNCTION in self.params

    @property
    def index_type(self) -> str:
        """The index type as the user named it; AUTOINDEX by default."""
        return self.params.get("index_type", "AUTOINDEX")

    @property
    def is_mapped(self) -> bool:
        """Whether its files are memory-mapped (`mmap.enabled`), and so shared and reclaimable under memory pressure."""
        return is_mapped(self.params)

    @property
    def metric_type(self) -> str:
        """The metric name; empty for scalar indexes."""
        return self.params.get("metric_type", "")
