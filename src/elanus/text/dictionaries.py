"""Dictionary-based tokenizers for scripts that do not put spaces between words.

Each text is passed to a third-party library. As in Milvus, positions are character offsets, except with lindera, which
numbers words. If an optional library is missing, the error names it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from importlib.util import find_spec
from itertools import pairwise
from typing import Any, Final

import numpy as np
import pyarrow as pa

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.model.columns import Rows
from elanus.text.characters import alphanumeric
from elanus.text.errors import AnalyzerError
from elanus.text.optional_imports import import_optional
from elanus.text.parameters import Parameters, words
from elanus.text.splitting import BLOCK_BYTES, Utf8, byte_spans, extract_spans
from elanus.text.tokenizers import Tokenizer
from elanus.text.tokens import FilteredTerms, Tokens, concatenate_tokens, dictionary_encode_terms

_PARAGRAPH: Final = "\u2029"
"""Separates texts that are segmented together; no word spans it."""
EXTENDED_DICTIONARY: Final = "_extend_default_"
"""The default dictionary plus Traditional Chinese, which is segmented by its Simplified spelling."""
_JIEBA_OWN: Final = frozenset(("_default_", EXTENDED_DICTIONARY))
DICTIONARY_LINES: Final = "extra_dict_lines"
"""The jieba option that holds the lines of its `extra_dict_file`: a word, then optionally a frequency and a tag."""
_FREQUENCY_DIGITS_MAX: Final = 12
LINDERA_MODES: Final = ("normal", "decompose")
JIEBA_DICTIONARIES_MAX: Final = 8
"""The number of cached dictionaries; each takes about 50 MB."""
_LINDERA_PACKAGES: Final = {
    "ipadic": "lindera-python-ipadic",
    "unidic": "lindera-python-unidic",
    "ko-dic": "lindera-python-ko-dic",
    "cc-cedict": "lindera-python-cc-cedict",
}
_LINDERA_FILTERS: Final = (
    "japanese_stop_tags",
    "japanese_keep_tags",
    "japanese_compound_word",
    "korean_stop_tags",
    "korean_keep_tags",
)


# --- from a library's words to tokens -------------------------------------------------------------------------------
def _in_blocks(tokenize: Callable[[pa.Array], Tokens]) -> Callable[[pa.Array], Tokens]:
    """Wrap `tokenize` to process texts in blocks, since its intermediate data is many times their size."""

    def tokenize_all(texts: pa.Array) -> Tokens:
        blocks = Utf8.of(texts).offsets // BLOCK_BYTES
        cuts = [0, *np.flatnonzero(np.diff(blocks[:-1])) + 1, len(texts)]
        return concatenate_tokens([tokenize(texts[int(first) : int(last)]) for first, last in pairwise(cuts)])

    return tokenize_all


def _of_characters(texts: pa.Array, counts: Sequence[int], spans: Rows) -> Tokens:
    """Build tokens from per-text word `counts` and the words' character `spans` (words, 2)."""
    return _of_bytes(texts, counts, byte_spans(texts, np.array(counts, np.int64), spans), spans)


def _of_bytes(texts: pa.Array, counts: Sequence[int], spans: Rows, positions: Rows) -> Tokens:
    """Build tokens from byte `spans` and the range of `positions` (words, 2) that each word covers."""
    text = Utf8.of(texts)
    offsets = np.cumsum([0, *counts])
    first_bytes = repeat_in_chunks(text.offsets[:-1], np.array(counts, np.int64))
    numbers, terms = dictionary_encode_terms(
        extract_spans(text.data, first_bytes + spans[:, 0], first_bytes + spans[:, 1])
    )
    starts, ends = spans.astype(np.int32).T
    firsts, lasts = positions.astype(np.int32).T
    return Tokens(terms, numbers, firsts, lasts - firsts, starts, ends, offsets)


def _pairs(pairs: Sequence[tuple[int, int]]) -> Rows:
    return np.array(pairs, np.int64).reshape(-1, 2)


# --- Chinese --------------------------------------------------------------------------------------------------------
def jieba(parameters: Parameters) -> Tokenizer:
    """Build the Chinese tokenizer. The `search` mode also emits the words inside long words."""
    mode = parameters.get("mode", "search")
    if not isinstance(mode, str):
        raise AnalyzerError("jieba tokenizer mode must be string")
    if mode not in ("exact", "search"):
        raise AnalyzerError('jieba tokenizer mode must be "exact" or "search"')
    guesses = parameters.get("hmm", True)
    if not isinstance(guesses, bool):
        raise AnalyzerError("jieba tokenizer hmm must be boolean")
    own = words(parameters.get("dict", ["_default_"]), "jieba tokenizer dict")
    lines = words(parameters.get(DICTIONARY_LINES, []), "jieba tokenizer extra_dict_file")
    entries = (*((word, None) for word in own), *map(_dictionary_entry, lines))
    library_mode = "search" if mode == "search" else "default"
    # Without the library, a field that an earlier release created keeps the tokens it had.
    simplifies = EXTENDED_DICTIONARY in own and find_spec("opencc") is not None

    def tokenize(texts: pa.Array) -> Tokens:
        cut = _jieba(entries, simplifies).tokenize
        found = [cut(_simplify(text) if simplifies else text, library_mode, guesses) for text in texts.to_pylist()]
        spans = [(start, end) for of_text in found for _, start, end in of_text]
        return _of_characters(texts, [len(of_text) for of_text in found], _pairs(spans))

    return Tokenizer(_in_blocks(tokenize), ("rjieba", "opencc") if simplifies else ("rjieba",))


@lru_cache(maxsize=JIEBA_DICTIONARIES_MAX)
def _jieba(entries: tuple[tuple[str, int | None], ...], simplifies: bool) -> Any:
    """Build a dictionary of words and frequencies. A word without a frequency gets one that keeps it whole."""
    rjieba = import_optional("rjieba", "rjieba", "the tokenizer jieba")
    is_default = any(word in _JIEBA_OWN for word, _ in entries)
    dictionary = rjieba.Jieba() if is_default else rjieba.Jieba.empty()
    for word, frequency in entries:
        if word not in _JIEBA_OWN:
            dictionary.add_word(_simplify(word) if simplifies else word, frequency, None)
    return dictionary


def _dictionary_entry(line: str) -> tuple[str, int | None]:
    """Parse one line of a jieba dictionary. Raises AnalyzerError if its frequency is not a number."""
    word, *more = line.split() or [""]
    if not word or (more and not (more[0].isdecimal() and len(more[0]) <= _FREQUENCY_DIGITS_MAX)):
        raise AnalyzerError(f"jieba dictionary line {line[:80]!r} is not: word [frequency [tag]]")
    return word, int(more[0]) if more else None


def _simplify(text: str) -> str:
    """Convert Traditional Chinese character by character, so that offsets stay valid for the original text."""
    return text.translate(_simplified_characters())


@cache
def _simplified_characters() -> dict[int, str]:
    convert = import_optional("opencc", "opencc", f"the jieba dictionary {EXTENDED_DICTIONARY}").OpenCC("t2s").convert
    codes = range(0x3400, 0xA000)
    converted = convert("\n".join(map(chr, codes))).split("\n")
    return {code: one for code, one in zip(codes, converted, strict=True) if len(one) == 1 and ord(one) != code}


# --- Japanese and Korean --------------------------------------------------------------------------------------------
def lindera(parameters: Parameters) -> Tokenizer:
    """Build a morphological tokenizer, with optional part-of-speech filters."""
    kind = parameters.get("dict_kind")
    if kind is None:
        raise AnalyzerError("lindera tokenizer dict_kind must be set")
    if not isinstance(kind, str):
        raise AnalyzerError("lindera tokenizer dict kind should be string")
    if kind not in _LINDERA_PACKAGES:
        raise AnalyzerError(f"unsupported lindera dict type: {kind}")
    package = _LINDERA_PACKAGES[kind]
    builder = import_optional("lindera", package, f"the lindera dictionary {kind}").TokenizerBuilder()
    decomposes = parameters.get("mode") == "decompose"
    builder.set_mode("decompose" if decomposes else "normal")
    builder.set_dictionary(f"embedded://{kind}")
    filters = parameters.get("filter", [])
    if not isinstance(filters, list):
        raise AnalyzerError("lindera tokenizer filter should be array")
    for one in filters:
        if not isinstance(one, dict) or one.get("kind") not in _LINDERA_FILTERS:
            raise AnalyzerError(f"unsupported lindera filter: {one}; its kind is one of {', '.join(_LINDERA_FILTERS)}")
        builder.append_token_filter(one["kind"], {name: value for name, value in one.items() if name != "kind"})
    try:
        find = builder.build().tokenize
    except ValueError as error:
        if "dictionary kind" in str(error):
            raise AnalyzerError(
                f"the lindera dictionary {kind} needs the library {package}, with no other lindera dictionary installed"
            ) from None
        raise AnalyzerError(f"lindera tokenizer: {error}") from None

    def tokenize(texts: pa.Array) -> Tokens:
        found = [find(text) for text in texts.to_pylist()]
        spans = [(token.byte_start, token.byte_end) for of_text in found for token in of_text]
        positions = [(token.position, token.position + 1) for of_text in found for token in of_text]
        return _of_bytes(texts, [len(of_text) for of_text in found], _pairs(spans), _pairs(positions))

    return Tokenizer(_in_blocks(tokenize), (package, "mode==decompose") if decomposes else (package,))


# --- any script -----------------------------------------------------------------------------------------------------
def icu(parameters: Parameters) -> Tokenizer:
    """Build a tokenizer that splits at Unicode word boundaries, keeping spaces and punctuation as tokens."""
    breaker = import_optional("icu4py.breakers", "icu4py", "the tokenizer icu").WordBreaker

    def tokenize(texts: pa.Array) -> Tokens:
        lines = texts.to_pylist()
        joined_text = _PARAGRAPH.join(lines)
        spans = _characters(joined_text, _pairs(list(breaker(joined_text, "und").segments())))
        lengths = np.array([len(line) + 1 for line in lines], np.int64)
        firsts = np.cumsum(lengths) - lengths
        owners = np.searchsorted(firsts, spans[:, 0], side="right") - 1
        inside = spans[:, 0] < (firsts + lengths - 1)[owners]
        spans, owners = spans[inside], owners[inside]
        counts = np.bincount(owners, minlength=len(lines))
        return _of_characters(texts, counts.tolist(), spans - firsts[owners][:, None])

    return Tokenizer(_in_blocks(tokenize), ("icu4py",))


def _characters(text: str, spans: Rows) -> Rows:
    """Convert ICU's UTF-16 offsets to character offsets."""
    codes = np.frombuffer(text.encode("utf-32-le"), np.uint32)
    wide = np.flatnonzero(codes > 0xFFFF)
    return spans - np.searchsorted(wide + np.arange(len(wide)), spans)


def thai(parameters: Parameters) -> Tokenizer:
    """Build a tokenizer that keeps the `icu` tokens that contain a letter or digit."""
    every = icu(parameters)

    def tokenize(texts: pa.Array) -> Tokens:
        found = every.tokenize(texts)
        spoken = [any(alphanumeric()[ord(one)] for one in term) for term in found.terms.to_pylist()]
        positions = np.flatnonzero(np.array(spoken, np.bool_))
        return found.rewritten(FilteredTerms(found.terms.take(pa.array(positions)), positions))

    return Tokenizer(tokenize, every.packages)
