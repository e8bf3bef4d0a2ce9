"""Validates field names, and the naming rule shared by all other names, with Milvus's messages."""

from __future__ import annotations

import re
from typing import Final

from elanus.base.limits import NAME_LENGTH_MAX
from elanus.model.errors import FieldNameError

FIRST_CHARACTER: Final = re.compile(r"[A-Za-z_]")
_WORD: Final = re.compile(r"[A-Za-z0-9_]+\Z")

SYSTEM_FIELD_NAMES: Final = frozenset({"RowID", "Timestamp", "$meta", "$namespace_id"})
_BOTH_CASES: Final = [
    "like",
    "exists",
    "and",
    "or",
    "not",
    "in",
    "json_contains",
    "json_contains_all",
    "json_contains_any",
    "array_contains",
    "array_contains_all",
    "array_contains_any",
    "array_length",
    "text_match",
    "phrase_match",
    "random_sample",
]
KEYWORDS: Final = frozenset(
    [word for keyword in _BOTH_CASES for word in (keyword, keyword.upper())]
    + ["true", "True", "TRUE", "false", "False", "FALSE"]
)


def name_fault(kind: str, name: str) -> str:
    """Return why a name violates the common naming rule, or an empty string if it is valid."""
    if len(name) > NAME_LENGTH_MAX:
        return f"the length of a {kind} name must be less than {NAME_LENGTH_MAX} characters"
    if not FIRST_CHARACTER.match(name):
        return f"the first character of a {kind} name must be an underscore or letter"
    if not _WORD.match(name):
        return f"{kind} name can only contain numbers, letters and underscores"
    return ""


def _sentence(fault: str) -> str:
    """Format a violation as the sentence used in field name errors."""
    return fault and f"{fault[0].upper()}{fault[1:]}.".replace("letters and", "letters, and")


def check_field_name(name: str) -> None:
    """Require a valid name that is neither a filter keyword nor a system field name."""
    fault = _sentence(name_fault("field", name)) if name else "Field name should not be empty."
    if not fault and name in KEYWORDS | SYSTEM_FIELD_NAMES:
        fault = f"{name} is keyword in milvus."
    if fault:
        raise FieldNameError(name, prefix=f"Invalid field name: {name}. {fault}")
