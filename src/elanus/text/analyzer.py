"""Builds analyzers, each a tokenizer plus token filters, from Milvus's `analyzer_params`."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, lru_cache
from importlib.metadata import version
from typing import Any, Final

import pyarrow as pa

from elanus.text.dictionaries import icu, jieba, lindera, thai
from elanus.text.errors import AnalyzerError, TextError
from elanus.text.extensions import find_tokenizer
from elanus.text.filters import (
    TokenFilter,
    arabic_normalized,
    chain_filters,
    chinese_alphanumeric,
    composed,
    decimal_digits,
    lowercase,
    make_filter,
    stemmer,
    stop,
    stop_list,
)
from elanus.text.grpc_tokenizer import remote_tokenizer
from elanus.text.languages import language_identifier
from elanus.text.parameters import Parameters, decode_parameters, normalize_parameters, words
from elanus.text.tokenizers import STANDARD, WHITESPACE, WHOLE_WORDS, Tokenizer, char_group
from elanus.text.tokens import Tokens, check_expansion

SHORT_CHARACTERS: Final = 8192
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
WORD_CACHE_MAX: Final = 1 << 14
"""The size of each analyzer's cache of filtered words from short texts."""
ANALYZERS_MAX: Final = 128
"""The size of the cache of analyzers by parameters."""
LONG_ANALYZERS_MAX: Final = 4
_SHORT_CHARACTERS_MAX: Final = 1 << 16
"""Analyzers with longer parameters have a small cache of their own, since anyone may send them to `run_analyzer`."""


class Analyzer:
    """Turns texts into terms. Immutable and thread-safe."""

    def __init__(self, tokenizer: Tokenizer, filters: Sequence[TokenFilter], parameters: str) -> None:
        """`parameters` distinguishes this analyzer from others built from the same components."""
        self._tokenizer = tokenizer
        self._filter = chain_filters(filters) if filters else None
        self._only_lowercases = list(filters) == [lowercase]
        self._parameters = parameters
        self.waits = tokenizer.waits
        self.is_remote = tokenizer.is_remote
        self.is_plugin = tokenizer.is_plugin
        self.has_short_path = tokenizer.short_words is not None
        self._known: dict[str, list[str]] = {}

    def tokens(self, texts: Sequence[str] | pa.Array) -> Tokens:
        """Tokenize and filter texts; Arrow NULLs count as empty.

        Raises TextError, naming the row, on invalid Unicode.
        """
        found = self._tokenizer.tokenize(as_texts(texts))
        return found if self._filter is None else found.rewritten(self._filter.apply(found.terms))

    def terms(self, text: str) -> list[str]:
        """Return the terms of one text in order."""
        return self.locate_terms(text)[0]

    def locate_terms(self, text: str) -> tuple[list[str], Sequence[int]]:
        """Return the terms of one text in order, and their positions.

        For a short text such as a query this is much faster than `tokens`, because filter results are cached per word.
        """
        short_words = self._tokenizer.short_words
        is_ascii = text.isascii()
        if short_words is None or len(text) > SHORT_CHARACTERS or (not is_ascii and _SURROGATE.search(text)):
            tokens = self.tokens([text])
            terms = tokens.terms.to_pylist()
            return [terms[number] for number in tokens.term_numbers.tolist()], tokens.positions.tolist()
        split = short_words(text)
        if self._filter is None:
            return split, range(len(split))
        if self._only_lowercases and is_ascii:  # Python and Arrow differ on some other letters.
            return list(map(str.lower, split)), range(len(split))
        cached = self._known
        by_word = {word: cached[word] for word in split if word in cached}
        if len(by_word) < len(split) and (new := [word for word in dict.fromkeys(split) if word not in by_word]):
            by_word |= self._filtered(self._filter, new)
        check_expansion(len(split), sum([len(by_word[word]) for word in split]))
        positions = [position for position, word in enumerate(split) for _ in by_word[word]]
        return [term for word in split for term in by_word[word]], positions

    def _filtered(self, filter_: TokenFilter, words: Sequence[str]) -> dict[str, list[str]]:
        """Filter these distinct words, cache the results, and return the terms of each."""
        changed = filter_.apply(pa.array(words, pa.large_string()))
        made: dict[str, list[str]] = {word: [] for word in words}
        for term, source in zip(changed.terms.to_pylist(), changed.sources.tolist(), strict=True):
            made[words[source]].append(term)
        if len(self._known) + len(words) > WORD_CACHE_MAX:
            self._known = {}
        self._known.update(made)
        return made

    @cached_property
    def version(self) -> str:
        """A hash of the parameters and library versions. It changes whenever a text could produce different terms."""
        packages = (*self._tokenizer.packages, *(() if self._filter is None else self._filter.packages))
        named = sorted({one if "==" in one else f"{one}=={version(one)}" for one in packages})
        return hashlib.blake2b("\0".join([self._parameters, *named]).encode(), digest_size=16).hexdigest()


def make_analyzer(parameters: Parameters | str | None = None) -> Analyzer:
    """Return the analyzer for `analyzer_params`, given as a mapping or JSON. None, "" and {} mean `standard`.

    Equal parameters return the same object. Raises AnalyzerError if they are invalid.
    """
    text = normalize_parameters(parameters)
    return _cached_analyzer(text) if len(text) <= _SHORT_CHARACTERS_MAX else _cached_long_analyzer(text)


def _build_analyzer(parameters: str) -> Analyzer:
    described = decode_parameters(parameters)
    tokenizer, filters = (
        _builtin_analyzer(described) if "type" in described or not described else _custom_analyzer(described)
    )
    return Analyzer(tokenizer, filters, parameters)


_cached_analyzer: Final = lru_cache(ANALYZERS_MAX)(_build_analyzer)
_cached_long_analyzer: Final = lru_cache(LONG_ANALYZERS_MAX)(_build_analyzer)


_WHOLE: Final[Mapping[str, Callable[[], tuple[Tokenizer, list[TokenFilter]]]]] = {
    "standard": lambda: (STANDARD, [lowercase]),
    "english": lambda: (STANDARD, [lowercase, stemmer("english"), stop_list("english")]),
    "unicode": lambda: (WHOLE_WORDS, [composed, lowercase]),
    "chinese": lambda: (jieba({}), [chinese_alphanumeric]),
    "arabic": lambda: (
        STANDARD,
        [lowercase, decimal_digits, arabic_normalized, stemmer("arabic"), stop_list("arabic")],
    ),
    "thai": lambda: (thai({}), [lowercase, decimal_digits, stop_list("thai")]),
}


def _builtin_analyzer(described: Parameters) -> tuple[Tokenizer, list[TokenFilter]]:
    """Build a named analyzer, with optional extra stop words."""
    kind = described.get("type", "standard")
    if not isinstance(kind, str):
        raise AnalyzerError("analyzer type should be string")
    if kind not in _WHOLE:
        extension = find_tokenizer(kind, described)
        if extension is None:
            raise AnalyzerError(f"unknown build-in analyzer type: {kind}")
        return extension, []
    tokenizer, filters = _WHOLE[kind]()
    stop_words = words(described.get("stop_words", []), "filter stop_words")
    return tokenizer, [*filters, stop(stop_words)] if stop_words else filters


def _custom_analyzer(described: Parameters) -> tuple[Tokenizer, list[TokenFilter]]:
    """Build a custom analyzer from a tokenizer and an ordered list of filters."""
    if "tokenizer" not in described:
        raise AnalyzerError("tokenizer name or type must be set")
    unknown = next((key for key in described if key not in ("tokenizer", "filter")), None)
    if unknown is not None:
        raise AnalyzerError(f"unknown analyzer option key: {unknown}")
    filters = described.get("filter", [])
    if not isinstance(filters, list):
        raise AnalyzerError("filter params should be array")
    return _tokenizer(described["tokenizer"]), [make_filter(one) for one in filters]


_TOKENIZERS: Final[Mapping[str, Callable[[Parameters], Tokenizer]]] = {
    "standard": lambda _: STANDARD,
    "whitespace": lambda _: WHITESPACE,
    "char_group": char_group,
    "jieba": jieba,
    "lindera": lindera,
    "icu": icu,
    "thai": thai,
    "language_identifier": lambda parameters: language_identifier(parameters, make_analyzer),
    "grpc": remote_tokenizer,
}
_DESCRIBED_ONLY: Final = frozenset(("lindera", "char_group", "language_identifier", "grpc"))


def _tokenizer(description: object) -> Tokenizer:
    """Build a tokenizer from its name, or from an object with `type`."""
    if not isinstance(description, str | dict):
        raise AnalyzerError("tokenizer name should be string or dict")
    parameters: dict[str, Any] = {} if isinstance(description, str) else description
    name = description if isinstance(description, str) else parameters.get("type")
    if name is None:
        raise AnalyzerError("customized tokenizer must set type")
    if not isinstance(name, str):
        raise AnalyzerError("tokenizer type should be string")
    if isinstance(description, str) and name in _DESCRIBED_ONLY:
        raise AnalyzerError(f"{name.replace('_', ' ')} tokenizer must be customized")
    if name in _TOKENIZERS:
        return _TOKENIZERS[name](parameters)
    extension = find_tokenizer(name, parameters)
    if extension is None:
        raise AnalyzerError(f"unsupported tokenizer: {name}")
    return extension


def as_texts(texts: Sequence[str] | pa.Array) -> pa.Array:
    """Convert texts to large_string without NULLs. Raises TextError, naming the row, on invalid Unicode."""
    if isinstance(texts, pa.Array):
        texts = texts if pa.types.is_large_string(texts.type) else texts.cast(pa.large_string())
        return texts.fill_null("") if texts.null_count else texts
    try:
        return pa.array(texts, pa.large_string())
    except UnicodeEncodeError:
        row = next(row for row, text in enumerate(texts) if not _is_unicode(text))
        shown = texts[row][:100].encode("utf-8", "replace").decode()
        raise TextError(
            f"input with analyzer should be utf-8 format, but row: {row} not utf-8 format. data: {shown}"
        ) from None


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
