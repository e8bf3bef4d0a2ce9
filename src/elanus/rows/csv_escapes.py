"""Recognizes CSV whose quotes are escaped with a backslash, as Spark writes it by default.

It is refused and not read, since a part of the same table without any quote in its values could not be recognized.
"""

from __future__ import annotations

import re
from typing import Final

from elanus.base.limits import MIB

BACKSLASH_ADVICE: Final = 'write each quote twice instead, in Spark with option("escape", \'"\')'
_STEP_BYTES: Final = 4 * MIB
_STEP_VALUES: Final = 4096
"""The work of one search, during which no other thread runs."""


def has_backslash_escapes(content: memoryview, separator: str) -> bool:
    """Return whether the first value that is not standard CSV is quoted, and has a quote after a backslash."""
    steps = range(0, len(content), _STEP_BYTES)
    if not any(b'\\"' in bytes(content[start : start + _STEP_BYTES + 1]) for start in steps):
        return False
    ends = re.escape(separator.encode()) + rb"\r\n"
    standard = re.compile(
        rb'(?:(?:"[^"]*+(?>""[^"]*+)*+"|[^"%b][^%b]*+|)(?:[%b]|\Z)){1,%d}' % (ends, ends, ends, _STEP_VALUES)
    )
    position = 0
    while position < len(content) and (values := standard.match(content, position)):
        position = values.end()
    escaped = re.compile(rb'"(?>[^"\\]++|\\.)*+"(?=[%b]|\Z)' % ends, re.DOTALL).match(content, position)
    return escaped is not None and b'\\"' in escaped[0]
