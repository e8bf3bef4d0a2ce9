"""Recognizes the filters that clients generate to get or delete rows by primary key, such as `id in [1, 2]`.

Such a filter is new on almost every call, so no cache helps, and the parser takes ten times as long as the lookup.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from itertools import accumulate
from typing import Any, Final

import numpy as np
import pyarrow as pa

from elanus.model.columns import STRING, Values
from elanus.model.schema import FieldSchema

KEYS_MAX: Final = 256
"""The parser reads a longer list as fast."""
PATTERNS_MAX: Final = 256
_INTEGER: Final = r"(?:0|-?[1-9][0-9]{0,18})"
_STRING: Final = r"""(?:"[^"\\\r\n]*"|'[^'\\\r\n]*')"""
_TEMPLATE: Final = r"\{([A-Za-z_][A-Za-z0-9_]*)\}"
_STRINGS: Final = re.compile(_STRING)
_INT64: Final = np.dtype(np.int64)
_SHORT_INTEGER: Final = 19
"""An integer with fewer characters fits in 64 bits."""
_INT64_END: Final = 1 << 63


def parse_key_list(text: str, primary: FieldSchema, templates: Mapping[str, Any] | None = None) -> Values | None:
    """Return the sorted distinct keys if the text is plainly `key in [...]` or `key == value`, else None.

    The list or value may be one of `templates`. The caller must know that the parser reads the field's name as that
    field, and not as a keyword.
    """
    is_string = primary.data_type.is_string
    match = _pattern(primary.name, is_string).fullmatch(text)
    if match is None:
        return None
    keys: Any
    listed = match[1] or match[2]
    if listed and not is_string and len(listed) < _SHORT_INTEGER and "," not in listed:
        return np.array((int(listed),), _INT64)
    if listed:
        if is_string and not listed.isascii() and not listed.isprintable():  # It may have a lone surrogate.
            return None
        keys = [quoted[1:-1] for quoted in _STRINGS.findall(listed)] if is_string else map(int, listed.split(","))
    else:
        provided = (templates or {}).get(match[3] or match[4])
        keys = provided if match[3] else [provided]
        if not _are_keys(keys, is_string):
            return None
    keys = sorted(set(keys))
    if is_string:
        encoded = list(map(str.encode, keys))  # `pa.array` would first look for pandas.
        offsets = np.fromiter(accumulate(map(len, encoded), initial=0), np.int64, len(keys) + 1)
        return pa.Array.from_buffers(STRING, len(keys), [None, pa.py_buffer(offsets), pa.py_buffer(b"".join(encoded))])
    return np.array(keys, np.int64) if keys[0] > -_INT64_END and keys[-1] < _INT64_END else None


def _are_keys(values: object, is_string: bool) -> bool:
    if not isinstance(values, list) or len(values) > KEYS_MAX or set(map(type, values)) != {str if is_string else int}:
        return False
    return not is_string or all(map(str.isprintable, values))  # A lone surrogate is not.


@lru_cache(maxsize=PATTERNS_MAX)
def _pattern(name: str, is_string: bool) -> re.Pattern[str]:
    """Return the pattern whose groups are a list of literals, one literal, a list's template and a value's."""
    key = _STRING if is_string else _INTEGER
    listed = rf"{key}(?:, ?{key}){{0,{KEYS_MAX - 1}}}"
    return re.compile(rf"{re.escape(name)}(?: in \[ ?({listed}) ?\]| ?== ?({key})| in {_TEMPLATE}| ?== ?{_TEMPLATE})")
