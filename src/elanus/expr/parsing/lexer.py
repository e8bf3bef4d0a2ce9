"""The filter lexer: one master regular expression, plus fast paths for long lists of literals.

A list of plain numbers, or of strings without escapes, becomes one token that is decoded in C, so a filter with a
thousand keys costs only as much as its bytes. A list with anything unusual (escapes, octal, signs, names) takes the
general path. In a long filter, `name == 1 or name == 2 or …` also becomes one token. Both are read in chunks, so that
other threads can run in between.
"""

from __future__ import annotations

import codecs
import re
import sys
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.limits import JSON_DEPTH_MAX
from elanus.base.runtime.cancellation import check_cancelled
from elanus.expr.errors import FilterError

INT64_MIN: Final = -(1 << 63)
INT64_MAX: Final = (1 << 63) - 1

_ESCAPE = r"""\\(?:['"?abfnrtv\\]|[0-3][0-7]{2}|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})"""
_STRING = rf"""(?:"[^"\\\r\n]*+(?>{_ESCAPE}[^"\\\r\n]*+)*+"|'[^'\\\r\n]*+(?>{_ESCAPE}[^'\\\r\n]*+)*+')"""
_NAME = r"(?:\$meta(?![A-Za-z0-9_])|[A-Za-z_][A-Za-z0-9_]*+)"
_MASTER = re.compile(
    rf"""[ \t\r\n]*+(?:
      (?P<raw>[rR](?:"[^"\r\n]*"|'[^'\r\n]*'))
    | (?P<path>{_NAME}(?>\[(?:{_STRING}|[0-9]++)\]){{1,{JSON_DEPTH_MAX + 1}}}+)
    | (?P<isnull>is[ ]null(?![A-Za-z0-9_])|IS[ ]NULL(?![A-Za-z0-9_]))
    | (?P<isnotnull>is[ ]not[ ]null(?![A-Za-z0-9_])|IS[ ]NOT[ ]NULL(?![A-Za-z0-9_]))
    | (?P<name>{_NAME})
    | (?P<float>0[xX](?:[0-9a-fA-F]++\.?[0-9a-fA-F]*+|\.[0-9a-fA-F]++)[pP][+-]?[0-9]+
        | (?:[0-9]++\.[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)? | [0-9]++[eE][+-]?[0-9]+)
    | (?P<int>0[xX][0-9a-fA-F]+|0[bB][01]+|0[0-7]*|[1-9][0-9]*)
    | (?P<string>{_STRING})
    | (?P<part>\$\[[ \t]*[A-Za-z_][A-Za-z0-9_]*[ \t]*\])
    | \{{[ \t\r\n]*(?P<template>[A-Za-z_][A-Za-z0-9_]*)[ \t\r\n]*\}}
    | (?P<op>\*\*|==|!=|<=|>=|<<|>>|&&|\|\||=~|!~|[-+*/%<>&^|~!()\[\],=])
    | (?P<end>\Z)
    )""",
    re.VERBOSE,
)
_STEP = re.compile(rf"\[(?:(?P<key>{_STRING})|(?P<index>[0-9]+))\]")
_PLAIN_STRING = re.compile(r"""\s*(?:"([^"\\\r\n]*)"|'([^'\\\r\n]*)')\s*(?:,|(?=\]))""")
_CHUNK_STRINGS: Final = 1 << 11
"""List strings matched per chunk."""
_SOME_STRINGS = re.compile(rf"(?:{_PLAIN_STRING.pattern}){{1,{_CHUNK_STRINGS}}}")
_PLAIN_LITERAL: Final = r"""(?:"([^"\\\r\n]*)"|'([^'\\\r\n]*)'|(-?(?:0|[1-9][0-9]{0,17})(?![0-9.]))) """.strip()
_OR: Final = r"(?:(?:or|OR)(?![A-Za-z0-9_])|\|\|)"
_EQUALITY: Final = re.compile(rf"==\s*{_PLAIN_LITERAL}")
_CHAIN: Final = re.compile(
    rf"({_NAME})\s*==\s*{_PLAIN_LITERAL}(?:\s*{_OR}\s*\1\s*==\s*{_PLAIN_LITERAL}){{1,{_CHUNK_STRINGS}}}(?=\s*(?:\)|\Z|{_OR}))"
)
_CHAIN_TEXT_MIN: Final = 1 << 10
"""Filters at least this long are checked for chains of equalities."""
_CHUNK_CHARACTERS: Final = 1 << 15
"""Characters of a list of numbers, or of a string with escapes, decoded per chunk."""
_INTEGERS = msgspec.json.Decoder(list[int])
_STRINGS = msgspec.json.Decoder(list[str])
_JSON_CHARACTERS_MAX: Final = 1 << 18
"""The longest list of strings that is decoded in one call, which holds the GIL."""
_ESCAPED = re.compile(
    rb"""\\(?:x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|([0-3][0-7]{2})|(.))""", re.DOTALL
)
_CONTROL = {ord("a"): 7, ord("b"): 8, ord("f"): 12, ord("n"): 10, ord("r"): 13, ord("t"): 9, ord("v"): 11}

_KEYWORDS: Final = {
    "and": "and", "AND": "and", "or": "or", "OR": "or", "not": "not", "NOT": "not",
    "in": "in", "IN": "in", "like": "like", "LIKE": "like", "exists": "exists", "EXISTS": "exists",
}  # fmt: skip
_OPERATORS: Final = {"&&": "and", "||": "or", "!": "not"}
_BOOLEANS: Final = {"true": True, "True": True, "TRUE": True, "false": False, "False": False, "FALSE": False}


class Token(NamedTuple):
    """A token. `kind` is a class (`int float string bool list name chain part template end`) or the operator.

    A list's value is a Python list, or an array if it is long and all integers.
    """

    kind: str
    value: Any
    start: int
    end: int


def syntax_error(text: str, position: int, message: str) -> FilterError:
    """Return a syntax error with ANTLR's position convention: lines from 1, columns from 0."""
    line = text.count("\n", 0, position) + 1
    column = position - (text.rfind("\n", 0, position) + 1)
    return FilterError(f"line {line}:{column} {message}")


def tokenize(text: str, count_max: int = sys.maxsize) -> list[Token]:
    """Return all tokens of `text`, followed by one `end` token; or only the first ones, if it has over `count_max`."""
    tokens: list[Token] = []
    position = 0
    while len(tokens) <= count_max:
        if position > _CHUNK_CHARACTERS:  # A short filter is not worth a call for each token.
            check_cancelled()
        match = _MASTER.match(text, position)
        if match is None:
            raise _unrecognised(text, position)
        group = match.lastgroup or "end"
        start, position = match.start(group), match.end()
        word = match.group(group)
        if group == "end":
            tokens.append(Token("end", None, start, start))
            return tokens
        if group == "path":
            token = _path_token(word, start)
        elif group == "op" and word == "[":
            token = _plain_list(text, start) or Token("[", "[", start, position)
        else:
            token = _token(group, word, start, position)
            if token.kind == "or" and len(text) >= _CHAIN_TEXT_MIN and _ends_with_equality(tokens):
                chain = _chain(text, tokens[-3].start)
                if chain is not None:
                    del tokens[-3:]
                    token = chain
        tokens.append(token)
        position = token.end
    return tokens


def _ends_with_equality(tokens: list[Token]) -> bool:
    """Return whether the last tokens are `name == literal`, with nothing before that binds tighter than `or`."""
    kinds = [token.kind for token in tokens[-4:]]
    return kinds[-3:-1] == ["name", "=="] and (len(kinds) == 3 or kinds[0] in ("(", "or"))


def _chain(text: str, start: int) -> Token | None:
    """Match `name == literal or name == literal or …` at `start` as one token, or return None."""
    match = _CHAIN.match(text, start)
    if match is None:
        return None
    found = _EQUALITY.findall(text, start, match.end())
    values = [int(digits) if digits else double or single for double, single, digits in found]
    return Token("chain", (match.group(1), values), start, match.end())


def _token(group: str, word: str, start: int, end: int) -> Token:
    match group:
        case "name":
            if word in _BOOLEANS:
                return Token("bool", _BOOLEANS[word], start, end)
            return Token(_KEYWORDS.get(word, "name"), (word, ()), start, end)
        case "int":
            return Token("int", _integer(word), start, end)
        case "float":
            return Token("float", _floating(word), start, end)
        case "string":
            return Token("string", unquote(word), start, end)
        case "raw":
            return Token("string", word[2:-1], start, end)
        case "part":
            return Token("part", word[2:-1].strip(), start, end)
        case "op":
            return Token(_OPERATORS.get(word, word), word, start, end)
    return Token(group, word, start, end)


def _unrecognised(text: str, position: int) -> FilterError:
    while position < len(text) and text[position] in " \t\r\n":
        position += 1
    return syntax_error(text, position, f"token recognition error at: '{text[position : position + 20]}'")


def _path_token(word: str, start: int) -> Token:
    name, _, _ = word.partition("[")
    end = start + len(word)
    if name in _KEYWORDS:
        return Token(_KEYWORDS[name], (name, ()), start, start + len(name))
    steps: list[str | int] = []
    for match in _STEP.finditer(word, len(name)):
        key = match.group("key")
        step: str | int = _integer(match.group("index")) if key is None else unquote(key)
        if step == "":
            raise FilterError(f"invalid identifier: {word}")
        if len(steps) == JSON_DEPTH_MAX:
            raise FilterError(f"the path in {name} has more than {JSON_DEPTH_MAX} steps")
        steps.append(step)
    return Token("name", (name, tuple(steps)), start, end)


def _integer(word: str) -> int:
    if word[:2] in ("0x", "0X"):
        value = int(word[2:], 16)
    elif word[:2] in ("0b", "0B"):
        value = int(word[2:], 2)
    elif len(word) > 4000:
        value = INT64_MAX + 2
    else:
        octal = len(word) > 1 and word[0] == "0"
        if octal and not word.strip("01234567") == "":
            raise FilterError(f'strconv.ParseInt: parsing "{word}": invalid syntax')
        value = int(word, 8 if octal else 10)
    # 2**63 may still be the operand of a unary minus; the parser refuses it elsewhere.
    if value > INT64_MAX + 1:
        raise out_of_range(word)
    return value


def out_of_range(word: str) -> FilterError:
    """Return the error for an integer literal that does not fit in 64 bits."""
    return FilterError(f'strconv.ParseInt: parsing "{word[:64]}": value out of range')


def _floating(word: str) -> float:
    if word[:2] not in ("0x", "0X"):
        value = float(word)
    else:
        try:
            value = float.fromhex(word)
        except OverflowError:
            value = float("inf")
    if value in (float("inf"), float("-inf")):
        raise FilterError(f'strconv.ParseFloat: parsing "{word[:64]}": value out of range')
    return value


def unquote(word: str) -> str:
    """Return the contents of a quoted string with its escapes decoded.

    Hexadecimal and octal escapes are UTF-8 bytes. A surrogate pair, as JSON uses for an emoji, is one character.
    """
    body = word[1:-1]
    if "\\" not in body:
        return body
    try:
        return _decode_with_pairs(_ESCAPED.sub(_unescape, body.encode()))
    except UnicodeError as error:
        raise FilterError(f"invalid syntax: {word[:64]} is not valid UTF-8") from error


def _decode_with_pairs(data: bytes) -> str:
    """Decode UTF-8 and join its surrogate pairs, in chunks, since a codec holds the GIL and is slow on surrogates."""
    chunks = (data[start : start + _CHUNK_CHARACTERS] for start in range(0, len(data), _CHUNK_CHARACTERS))
    texts = codecs.iterdecode(chunks, "utf-8", "surrogatepass")
    return "".join(codecs.iterdecode(codecs.iterencode(texts, "utf-16-le", "surrogatepass"), "utf-16-le"))


def _unescape(match: re.Match[bytes]) -> bytes:
    byte, short, long, octal, plain = match.groups()
    if plain is not None:
        code = plain[0]
        return bytes((_CONTROL.get(code, code),))
    if byte is not None:
        return bytes((int(byte, 16),))
    if octal is not None:
        return bytes((int(octal, 8),))
    code = int(short or long, 16)
    if code > 0x10FFFF:
        raise UnicodeError("code point out of range")
    return chr(code).encode("utf-8", "surrogatepass")


def _plain_list(text: str, start: int) -> Token | None:
    """Match a list of plain literals at `start` as one token, or return None to use the general path."""
    first = text[start + 1 : start + 2]
    if first and first in "-0123456789":
        end = _find_list_end(text, start)
        if end < 0:
            return None
        values: Any = None if end - start < _CHUNK_CHARACTERS else _integers(text, start + 1, end)
        values = _numbers(text, start + 1, end) if values is None else values
        return None if values is None else Token("list", values, start, end + 1)
    if first == '"' and (token := _decode_strings(text, start)) is not None:
        return token
    strings: list[str] = []
    position = start + 1
    while (chunk := _SOME_STRINGS.match(text, position)) is not None:
        found = _PLAIN_STRING.findall(text, position, chunk.end() + 1)  # the lookahead needs the bracket
        strings += [double or single for double, single in found]
        position = chunk.end()
    return Token("list", strings, start, position + 1) if strings and text[position : position + 1] == "]" else None


def _find_list_end(text: str, start: int) -> int:
    """Return where the bracket at `start` is closed, or -1 if another opens first. So no text is searched twice."""
    following = text.find("[", start + 1)
    return text.find("]", start, len(text) if following < 0 else following)


def _decode_strings(text: str, start: int) -> Token | None:
    """Match a list of strings that is also JSON, and has neither escapes nor brackets in them; or return None."""
    end = _find_list_end(text, start) + 1
    listed = text[start:end] if end - start <= _JSON_CHARACTERS_MAX else ""
    if not listed or "\\" in listed:
        return None
    try:
        return Token("list", _STRINGS.decode(listed), start, end)
    except msgspec.DecodeError, UnicodeEncodeError:
        return None


def _split_items(text: str, start: int, stop: int) -> Iterator[str]:
    """Yield the comma-separated items of text[start:stop] as JSON arrays of about `_CHUNK_CHARACTERS`."""
    while start <= stop:
        comma = text.find(",", start + _CHUNK_CHARACTERS, stop - 1)
        end = stop if comma < 0 else comma
        yield f"[{text[start:end]}]"
        start = end + 1


def _integers(text: str, start: int, stop: int) -> npt.NDArray[np.int64] | None:
    """Parse the comma-separated integers in text[start:stop]; return None if there is anything else."""
    try:
        return np.concatenate([np.array(_INTEGERS.decode(part), np.int64) for part in _split_items(text, start, stop)])
    except msgspec.DecodeError, OverflowError:
        return None


def _numbers(text: str, start: int, stop: int) -> list[Any] | None:
    """Like `_integers`, for any numbers."""
    numbers = []
    for part in _split_items(text, start, stop):
        if '"' in part or "n" in part or "t" in part:
            return None
        try:
            values = msgspec.json.decode(part)
        except msgspec.DecodeError:
            return None
        kinds = set(map(type, values))
        if not kinds or not kinds <= {int, float}:
            return None
        if int in kinds and not (min(values) >= INT64_MIN and max(values) <= INT64_MAX):
            return None
        numbers += values
    return numbers
