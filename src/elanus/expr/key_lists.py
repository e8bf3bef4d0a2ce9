"""Recognizes the filters that clients generate to get or delete rows by primary key, such as `id in [1, 2]`.

Such a filter is new on almost every call, so no cache helps, and the parser takes ten times as long as the lookup.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

import numpy as np
import pyarrow as pa

from elanus.model.columns import STRING, Values
from elanus.model.schema import FieldSchema

KEYS_MAX: Final = 256
"""The parser reads a longer list as fast."""
PATTERNS_MAX: Final = 256
_INTEGER: Final = r"(?:0|-?[1-9][0-9]{0,18})"
_STRING: Final = r"""(?:"[^"\\\r\n]*"|'[^'\\\r\n]*')"""
_STRINGS: Final = re.compile(_STRING)
_INT64_END: Final = 1 << 63


def parse_key_list(text: str, primary: FieldSchema) -> Values | None:
    """Return the sorted distinct keys if the text is plainly `key in [...]` or `key == value`, else None.

    The caller must know that the parser reads the field's name as that field, and not as a keyword.
    """
    is_string = primary.data_type.is_string
    match = _pattern(primary.name, is_string).fullmatch(text)
    if match is None:
        return None
    listed = match[1] or match[2]
    if is_string:
        return pa.array(sorted({quoted[1:-1] for quoted in _STRINGS.findall(listed)}), STRING)
    keys = sorted(set(map(int, listed.split(","))))
    return np.array(keys, np.int64) if keys[0] > -_INT64_END and keys[-1] < _INT64_END else None


@lru_cache(maxsize=PATTERNS_MAX)
def _pattern(name: str, is_string: bool) -> re.Pattern[str]:
    key = _STRING if is_string else _INTEGER
    return re.compile(rf"{re.escape(name)}(?: in \[ ?({key}(?:, ?{key}){{0,{KEYS_MAX - 1}}}) ?\]| ?== ?({key}))")
