"""Compiles the regular expressions of analyzers, within a size limit.

The `regex` library unrolls the minimum count of every repeat, so `((a{999}){999}){999}` would compile to a billion
nodes. The size is estimated from the pattern's text first.
"""

from __future__ import annotations

import math
import re
from typing import Any, Final

from elanus.text.errors import AnalyzerError

PATTERN_SIZE_MAX: Final = 200_000
"""Characters in a pattern after its repeats are unrolled."""
_SHOWN_MAX: Final = 200
_REPEAT: Final = r"(?P<plus>\+)|\{(?P<count>[\d\s]*+)(?:,[\d\s]*+)?[}#]"
_REPEATS: Final = re.compile(_REPEAT)
_TOKENS: Final = re.compile(
    rf"{_REPEAT}|(?P<neutral>\s|\(\?[a-zA-Z\s-]*+\)|\{{[\w\s<=+,]*+\}})|\\.|\[\^?\]?(?>\\.|[^\]\\])*+\]?|.", re.DOTALL
)
_AMBIGUOUS: Final = re.compile(r"#|V\s*+1|\[:|[deis\d]\s*+:")
"""Comments, nested sets, POSIX classes and fuzzy constraints, whose brackets `_TOKENS` could misread."""


def compiled_pattern(pattern: str) -> Any:
    """Compile a pattern with the `regex` library. Raises AnalyzerError if it is invalid or too large."""
    import regex

    shown = pattern[:_SHOWN_MAX]
    if unrolled_size(pattern) > PATTERN_SIZE_MAX:
        raise AnalyzerError(
            f"regex filter expr {shown} is too large: with its repeats written out it exceeds {PATTERN_SIZE_MAX} "
            "characters; use smaller counts"
        )
    try:
        return regex.compile(pattern, cache_pattern=False)
    except RecursionError:
        raise AnalyzerError(f"regex filter expr {shown} nests too deeply; use fewer groups") from None
    except (regex.error, ValueError, KeyError, OverflowError) as error:
        raise AnalyzerError(f"regex filter expr {shown} is not a valid regular expression: {error}") from None


def unrolled_size(pattern: str) -> float:
    """Return an upper bound on the pattern's length with every repeat written out."""
    if len(pattern) > PATTERN_SIZE_MAX:
        return len(pattern)
    if _AMBIGUOUS.search(pattern):  # Assume that every repeat encloses the whole pattern.
        return len(pattern) * math.prod(map(_copies, _REPEATS.finditer(pattern)))
    groups, last = [0.0], 0.0
    for token in _TOKENS.finditer(pattern):
        text = token.group()
        if token.lastgroup == "neutral":  # A repeat after it may still apply to the item before it.
            last = max(last, len(text))
            groups[-1] += len(text)
        elif token.lastgroup is not None:
            groups[-1] += max(last, 1) * (_copies(token) - 1)
            last *= _copies(token)
        elif text == "(":
            groups.append(1.0)
            last = 0.0
        else:
            last = groups.pop() if text == ")" and len(groups) > 1 else len(text)
            groups[-1] += last
    return sum(groups)


def _copies(repeat: re.Match[str]) -> float:
    """Return how often the library copies the repeated item: the minimum count, and once more for the loop."""
    if repeat.group().endswith("#"):  # A comment may hide more digits.
        return math.inf
    return 2.0 if repeat["plus"] else float("".join(repeat["count"].split()) or 0) + 1
