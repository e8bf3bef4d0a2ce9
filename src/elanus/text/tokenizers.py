"""Tokenizers, which split texts into terms. Names and parameters are Milvus's; as there, unknown ones are ignored."""

from __future__ import annotations

import string
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Final
from unicodedata import unidata_version

import numpy as np
import pyarrow as pa

from elanus.model.columns import Mask
from elanus.text.characters import (
    JOINERS,
    UNICODE_VERSION,
    WHITE_SPACE,
    alphanumeric,
    letters,
    marks,
    of_categories,
    of_characters,
)
from elanus.text.errors import AnalyzerError
from elanus.text.parameters import Parameters, words
from elanus.text.splitting import split, split_words
from elanus.text.tokens import Tokens


@dataclass(frozen=True, slots=True)
class Tokenizer:
    """A tokenizer. `tokenize` takes large_string texts without NULLs.

    `packages` are those whose version affects the result. `waits` means that it calls another process, and
    `is_remote` that this is a server (see `grpc_tokenizer`). `short_words`, if set, is an equivalent fast path for one
    short text.
    """

    tokenize: Callable[[pa.Array], Tokens]
    packages: tuple[str, ...] = ()
    waits: bool = False
    short_words: Callable[[str], list[str]] | None = None
    is_remote: bool = False
    is_plugin: bool = False


def _by_characters(inside: Callable[[], Mask], packages: tuple[str, ...] = ()) -> Tokenizer:
    """Build a tokenizer whose tokens are maximal runs of these characters."""

    return Tokenizer(
        lambda texts: split(texts, inside()), packages, short_words=lambda text: split_words(text, inside())
    )


STANDARD: Final = _by_characters(alphanumeric, (f"unicode=={UNICODE_VERSION}",))
"""Tokens are maximal runs of letters and digits."""


@cache
def _word_characters() -> Mask:
    return alphanumeric() | marks() | of_characters(JOINERS)


WHOLE_WORDS: Final = _by_characters(_word_characters, STANDARD.packages)
"""Like `STANDARD`, but combining marks and joiners do not end a token."""
_SPACES: Final = "\t\n\x0c\r "


@cache
def _between_spaces() -> Mask:
    return ~of_characters(_SPACES)


WHITESPACE: Final = _by_characters(_between_spaces)
"""Splits at spaces, tabs and line ends."""

_GROUPS: Final[Mapping[str, Callable[[], Mask]]] = {
    "whitespace": lambda: of_characters(WHITE_SPACE),
    "letter": letters,
    "digit": lambda: of_characters(string.digits),
    "punctuation": lambda: of_categories("P"),
    "symbol": lambda: of_categories("S"),
    "ascii_whitespace": lambda: of_characters(_SPACES),
    "ascii_letter": lambda: of_characters(string.ascii_letters),
    "ascii_digit": lambda: of_characters(string.digits),
    "ascii_punctuation": lambda: of_characters(string.punctuation),
}


def char_group(parameters: Parameters) -> Tokenizer:
    """Build a tokenizer that splits at the given characters or named character groups."""
    if "delimiters" not in parameters:
        raise AnalyzerError("char group tokenizer delimiters can't be empty")
    inside = np.ones(len(alphanumeric()), np.bool_)
    for delimiter in words(parameters["delimiters"], "char group tokenizer delimiters"):
        if len(delimiter) != 1 and delimiter not in _GROUPS:
            raise AnalyzerError(f"{delimiter} not a char or name of build-in char group")
        inside &= ~(of_characters(delimiter) if len(delimiter) == 1 else _GROUPS[delimiter]())
    return _by_characters(lambda: inside, (f"unicode=={unidata_version}",))
