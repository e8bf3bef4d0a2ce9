"""Hints for rejected filters that are written in Python, SQL or MongoDB syntax.

The reason stays unchanged, in Milvus's wording where it has one, and a hint is appended. The hint is chosen from the
filter's text outside its strings, or else from the reason.
"""

from __future__ import annotations

import re
from typing import Final

TEXT_MAX: Final = 4096
"""Characters of a filter that are examined."""

_STRINGS: Final = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""")
_VALID: Final = re.compile(r"\b(?:is (?:not )?null|IS (?:NOT )?NULL)\b|,\s*\w+\s*=(?!=)")
"""Null tests and named arguments, which are valid but resemble mistakes."""
_STRING: Final = "\0"
"""Replaces each string literal, so that any remaining quotes are unmatched."""

_NOTHING: Final = r"(?:[Nn]one|[Nn]ull|NULL|nil|undefined)\b"
_NULL: Final = "to find missing values, write: field is null, or field is not null"
_TIME: Final = "to compare with a timestamp, write: field > ISO '2024-01-31T12:00:00Z'"
_ANY_CASE: Final = "to ignore case, write: field =~ '(?i)a'"
_BY_TEXT: Final = [
    (re.compile(pattern), hint)
    for pattern, hint in (
        (rf"(?:=|<>)\s*{_NOTHING}", _NULL),
        (rf"\b[Ii][Ss]\s+(?:[Nn][Oo][Tt]\s+)?{_NOTHING}", _NULL),
        (r"^\s*(?:select|SELECT|where|WHERE)\b", "a filter is the condition alone, without SELECT, FROM and WHERE"),
        (r"\b(?:limit|LIMIT)\s+\d|\b(?:order|ORDER) (?:by|BY)\b", "limit and order are parameters of the call"),
        (r"^\s*\{\s*\0\s*:", "a filter is a string, such as: a > 1 and b in ['x', 'y']"),
        (r"\b(?:in|IN)\s*[({]\s*(?:\0|-?\d)", "write a list in square brackets: field in ['a', 'b']"),
        (r"\b(?:in|IN)\s+(?:\0|-?\d)", "write a list in square brackets, even for one value: field in ['a']"),
        (r"\b(?:between|BETWEEN|Between)\b", "write a range as: 1 <= field <= 5"),
        (r"<>", "write inequality as: field != 1"),
        (r"(?<![=!<>])=(?![=~])|===", "write equality as: field == 1"),
        (r"\b(?:not|NOT)\s+\w+\s*(?:[=!]=|[<>]|(?:in|IN)\b)", "negate a comparison as: not (field == 1)"),
        (r"\b(?:And|Or|Not|In|Like)\b", "write and, or, not, in and like all in lower case or all in upper case"),
        (r"\b[Ii][Ss]\s", "use is only with null; to test a boolean, write: field == true"),
        (r"\b(?:timestamp|date|datetime|TIMESTAMP|DATE)\s*\(?\0", _TIME),
        (r"\b(?:ilike|ILIKE)\b|\b(?:lower|upper|LOWER|UPPER)\s*\(", _ANY_CASE),
        (r"\b(?:regexp|REGEXP|rlike|RLIKE)\b", "to match a regular expression, write: field =~ '^a.*'"),
        (r"\.\s*startswith\b", "to match a prefix, write: field like 'a%'"),
        (r"\.\s*endswith\b", "to match a suffix, write: field like '%a'"),
        (
            r"\b(?:contains|CONTAINS|includes)\b|(?:^|[\s(])(?:\0|\d+)\s+(?:not\s+)?in\s+[A-Za-z_]",
            "to match a substring, write: field like '%a%'; to find an array element: array_contains(field, 'a')",
        ),
        (r"\b(?:len|length|size)\s*\(", "the length of an array is: array_length(field)"),
        (r"->|[A-Za-z_]\w*\.[A-Za-z_]", "access a key of a JSON field as: field['key']"),
        (r"`", "write field names without quotes"),
        (r"[“”„‘’«»]", "write strings in plain quotes: 'a'"),
        (r"\0\0", "escape a quote inside a string as: \\'"),
        (r";", "combine conditions with the operators and, or"),
        (
            r"[\w\]]\s*[=!]=\s*(?!(?:[Tt]rue|[Ff]alse|TRUE|FALSE)\b)[A-Za-z_]\w*\s*(?:$|[)&|]|and\b|or\b)",
            "quote a string literal, or it is read as a field name",
        ),
        (r"['\"]", "a string is not closed, or has a backslash that must be written twice"),
    )
]
_BY_REASON: Final = [
    (re.compile(pattern), hint)
    for pattern, hint in (
        (r"\\u[dD][89a-fA-F].*not valid UTF-8", "an escape is an unpaired surrogate: write the character itself"),
        (r"Timestamptz", _TIME),
        (
            r"lowerbound cannot|upperbound cannot|invalid range operations",
            f"compare each timestamp bound separately; {_TIME}",
        ),
        (r"between (?:Int\d+|Float|Double) and VarChar", "write numbers without quotes"),
        (r"between VarChar and (?:Int\d+|Float|Double)", "write strings in quotes"),
        (r"between Bool and Bool", "booleans have no order: compare them with == or !="),
        (
            r"between (?:Bool and|\w+ and Bool)",
            "write true and false without quotes, and compare them only with booleans",
        ),
        (r"between Array and|cast(?:ed)? to Array", "to find an array element, write: array_contains(field, 'a')"),
        (r"between boolean expressions", "each side must be a comparison: field == 1 or field == 2, field == true"),
        (r"boolean expression|on boolean", "to test a boolean, write: field == true"),
    )
]


def hint(text: str, reason: str) -> str:
    """Return the hint to append to a rejection's reason, starting with a semicolon, or an empty string."""
    if "is null" in reason:
        return ""
    bare = _VALID.sub("", _STRINGS.sub(_STRING, text[:TEXT_MAX]))
    found = next((hint for pattern, hint in _BY_TEXT if pattern.search(bare)), "")
    found = found or next((hint for pattern, hint in _BY_REASON if pattern.search(reason)), "")
    return found and f"; {found}"
