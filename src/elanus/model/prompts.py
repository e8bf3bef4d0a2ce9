"""The parameters that put a prompt before each text that an embedding function sends to its model.

As in Milvus, most providers drop the prompts, and stored vectors depend on that. They apply them only with `APPLY`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from elanus.model.schema import FunctionSchema
from elanus.model.types import FunctionType

INGESTION_PROMPT: Final = "ingestion_prompt"
SEARCH_PROMPT: Final = "search_prompt"
APPLY: Final = "apply_prompts"
_ALWAYS_APPLIED_BY: Final = ("tei", "local")
_TRUE: Final = ("1", "t", "true")


def are_applied(params: Mapping[str, str]) -> bool:
    """Return whether an embedding function with these parameters sends its prompts, if it has any."""
    return _read(params, "provider") in _ALWAYS_APPLIED_BY or _read(params, APPLY) in _TRUE


def are_opted_in(function: FunctionSchema) -> bool:
    """Return whether the function relies on `APPLY`, which Milvus and releases up to 0.7 ignore."""
    if function.function_type != FunctionType.TEXT_EMBEDDING:
        return False
    return are_applied(function.params) and _read(function.params, "provider") not in _ALWAYS_APPLIED_BY


def list_ignored(function: FunctionSchema) -> list[str]:
    """Return the names of the prompts that the function has and does not send."""
    if function.function_type != FunctionType.TEXT_EMBEDDING or are_applied(function.params):
        return []
    return [name for name in (INGESTION_PROMPT, SEARCH_PROMPT) if _read(function.params, name)]


def _read(params: Mapping[str, str], name: str) -> str:
    """Return a parameter in lower case, however its name is spelled."""
    return {key.lower(): value for key, value in params.items()}.get(name, "").lower()
