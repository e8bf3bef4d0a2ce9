"""What to write instead: ways out of filters that are Python, SQL or MongoDB and not this language.

Asked only for a filter that was refused. The reason stays as it is, in Milvus's words where it has any, and a hint
follows: by what the text holds outside its strings, else by the reason itself.
"""

from __future__ import annotations

import re
from typing import Final

TEXT_MAX: Final = 4096
"""Characters of a filter that are looked through."""

_STRINGS: Final = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""")
_VALID: Final = re.compile(r"\b(?:is (?:not )?null|IS (?:NOT )?NULL)\b|,\s*\w+\s*=(?!=)")
"""Null tests and named arguments, which look like faults of others."""
_STRING: Final = "\0"
"""What stands for each string, so that quotes left over belong to none."""

_NOTHING: Final = r"(?:[Nn]one|[Nn]ull|NULL|nil|undefined)\b"
_NULL: Final = "a missing value is found by: field is null, or field is not null"
_TIME: Final = "a time is written: field > ISO '2024-01-31T12:00:00Z'"
_ANY_CASE: Final = "letters of either case are found by: field =~ '(?i)a'"
_BY_TEXT: Final = [
    (re.compile(pattern), hint)
    for pattern, hint in (
        (rf"(?:=|<>)\s*{_NOTHING}", _NULL),
        (rf"\b[Ii][Ss]\s+(?:[Nn][Oo][Tt]\s+)?{_NOTHING}", _NULL),
        (r"^\s*(?:select|SELECT|where|WHERE)\b", "a filter is the condition alone, without SELECT, FROM and WHERE"),
        (r"\b(?:limit|LIMIT)\s+\d|\b(?:order|ORDER) (?:by|BY)\b", "limit and order are parameters of the call"),
        (r"^\s*\{\s*\0\s*:", "a filter is a text, such as: a > 1 and b in ['x', 'y']"),
        (r"\b(?:in|IN)\s*[({]\s*(?:\0|-?\d)", "a list stands in brackets: field in ['a', 'b']"),
        (r"\b(?:in|IN)\s+(?:\0|-?\d)", "a list stands in brackets, one value too: field in ['a']"),
        (r"\b(?:between|BETWEEN|Between)\b", "a range is written: 1 <= field <= 5"),
        (r"<>", "what is not equal is written: field != 1"),
        (r"(?<![=!<>])=(?![=~])|===", "what is equal is written: field == 1"),
        (r"\b(?:And|Or|Not|In|Like)\b", "and, or, not, in and like are written in small letters or in capitals"),
        (r"\b[Ii][Ss]\s", "is asks for null alone; a truth value is found by: field == true"),
        (r"\b(?:timestamp|date|datetime|TIMESTAMP|DATE)\s*\(?\0", _TIME),
        (r"\b(?:ilike|ILIKE)\b|\b(?:lower|upper|LOWER|UPPER)\s*\(", _ANY_CASE),
        (r"\b(?:regexp|REGEXP|rlike|RLIKE)\b", "a regular expression is written: field =~ '^a.*'"),
        (r"\.\s*startswith\b", "how a text begins is asked by: field like 'a%'"),
        (r"\.\s*endswith\b", "how a text ends is asked by: field like '%a'"),
        (
            r"\b(?:contains|CONTAINS|includes)\b|(?:^|[\s(])(?:\0|\d+)\s+(?:not\s+)?in\s+[A-Za-z_]",
            "a part of a text is found by: field like '%a%', a member of an array by: array_contains(field, 'a')",
        ),
        (r"\b(?:len|length|size)\s*\(", "the length of an array is: array_length(field)"),
        (r"->|[A-Za-z_]\w*\.[A-Za-z_]", "a key of a JSON field is written: field['key']"),
        (r"`", "names stand without quotes"),
        (r"[“”„‘’«»]", "strings stand in plain quotes: 'a'"),
        (r"\0\0", "a quote within a string is written: \\'"),
        (r";", "conditions are joined by and, or by or"),
        (
            r"[\w\]]\s*[=!]=\s*(?!(?:[Tt]rue|[Ff]alse|TRUE|FALSE)\b)[A-Za-z_]\w*\s*(?:$|[)&|]|and\b|or\b)",
            "a string stands in quotes, or else it is the name of a field",
        ),
        (r"['\"]", "a string is not closed, or has a backslash that must be written twice"),
    )
]
_BY_REASON: Final = [
    (re.compile(pattern), hint)
    for pattern, hint in (
        (r"\\u[dD][89a-fA-F].*not valid UTF-8", "an escape names half of a character: write the character itself"),
        (r"Timestamptz", _TIME),
        (r"lowerbound cannot|upperbound cannot|invalid range operations", f"bounds of a time stand apart; {_TIME}"),
        (r"between (?:Int\d+|Float|Double) and VarChar", "numbers stand without quotes"),
        (r"between VarChar and (?:Int\d+|Float|Double)", "strings stand in quotes"),
        (r"between (?:Bool and|\w+ and Bool)", "true and false stand without quotes, and only booleans equal them"),
        (r"between Array and|cast(?:ed)? to Array", "a member of an array is found by: array_contains(field, 'a')"),
        (r"between boolean expressions", "each side is a comparison: field == 1 or field == 2, field == true"),
        (r"boolean expression|on boolean", "a truth value is found by: field == true"),
    )
]


def hint(text: str, reason: str) -> str:
    """What follows the reason of a refusal: a sentence after a semicolon, or nothing."""
    if "is null" in reason:
        return ""
    bare = _VALID.sub("", _STRINGS.sub(_STRING, text[:TEXT_MAX]))
    found = next((hint for pattern, hint in _BY_TEXT if pattern.search(bare)), "")
    found = found or next((hint for pattern, hint in _BY_REASON if pattern.search(reason)), "")
    return found and f"; {found}"
