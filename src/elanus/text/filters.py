"""Token filters, which transform the terms that a tokenizer produces.

A filter sees each distinct term once, however many tokens have it. Names and parameters are Milvus's. Some filters are
specified as a string and others as an object with `type`; the forms are not interchangeable.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.limits import TEXT_BYTES_MAX
from elanus.text.characters import JOINERS, WHITE_SPACE
from elanus.text.errors import AnalyzerError
from elanus.text.optional_imports import import_optional
from elanus.text.parameters import Parameters, words
from elanus.text.patterns import compiled_pattern
from elanus.text.splitting import Utf8
from elanus.text.synonyms import synonym_table
from elanus.text.tokens import FilteredTerms, check_expansion

type Change = Callable[[pa.Array], FilteredTerms]


@dataclass(frozen=True, slots=True)
class TokenFilter:
    """A token filter. `apply` takes distinct terms (large_string); `packages` are those whose version affects it."""

    apply: Change
    packages: tuple[str, ...] = ()


_STOP_LISTS: Final = (
    "danish dutch english finnish french german hungarian italian norwegian portuguese russian spanish swedish"
)
STOP_LISTS: Final = frozenset(_STOP_LISTS.split())
"""Languages whose stop word list can be named as in `_english_`."""
MORE_STOP_LISTS: Final[Mapping[str, str]] = {"arabic": "ar", "thai": "th"}
"""Additional stop word languages, with their codes in the stopwordsiso library."""
STEMMED: Final = STOP_LISTS | {"arabic", "greek", "romanian", "tamil", "turkish"}
_PINYIN_FORMS: Final = {
    "keep_original": True,
    "keep_full_pinyin": True,
    "keep_joined_full_pinyin": False,
    "keep_separate_first_letter": False,
}
PATTERN_WITHIN_S: Final = 0.05
"""The timeout for matching one term against the pattern of a `regex` filter."""


# --- the kinds of filters -------------------------------------------------------------------------------------------
def mapping(change: Callable[[pa.Array], pa.Array]) -> TokenFilter:
    """Build a filter that maps each term to one term."""
    return TokenFilter(lambda terms: FilteredTerms(change(terms), np.arange(len(terms))))


def predicate_filter(passes: Callable[[pa.Array], pa.Array], packages: tuple[str, ...] = ()) -> TokenFilter:
    """Build a filter that removes the terms that fail `passes`."""

    def apply(terms: pa.Array) -> FilteredTerms:
        positions = np.flatnonzero(passes(terms).to_numpy(zero_copy_only=False))
        return FilteredTerms(terms.take(pa.array(positions)), positions)

    return TokenFilter(apply, packages)


def expansion_filter(parts: Callable[[str], Sequence[str]], packages: tuple[str, ...] = ()) -> TokenFilter:
    """Build a filter that maps each term to any number of terms."""

    def apply(terms: pa.Array) -> FilteredTerms:
        found = [parts(term) for term in terms.to_pylist()]
        counts = np.array([len(part) for part in found], np.int64)
        check_expansion(len(found), int(counts.sum()))
        sources = np.repeat(np.arange(len(found)), counts)
        return FilteredTerms(pa.array([term for part in found for term in part], pa.large_string()), sources)

    return TokenFilter(apply, packages)


def chain_filters(filters: Sequence[TokenFilter]) -> TokenFilter:
    """Build a filter that applies `filters` in order."""

    def apply(terms: pa.Array) -> FilteredTerms:
        found = FilteredTerms(terms, np.arange(len(terms)))
        for filter in filters:
            new = filter.apply(found.terms)
            check_expansion(len(terms), len(new.terms))
            found = FilteredTerms(new.terms, found.sources[new.sources])
        return found

    return TokenFilter(apply, tuple(package for filter in filters for package in filter.packages))


def by_tantivy(make: Callable[[Any], Any], *, keeps_ascii: bool = False) -> TokenFilter:
    """Wrap the tantivy filter that `make` creates from tantivy's `Filter` class. tantivy is imported on first use.

    A filter that `keeps_ascii` is not called for terms that are all ASCII.
    """
    idle: list[Any] = []  # An analyzer of tantivy raises an error if a second thread calls it, so each takes its own.

    def analyze(term: str) -> Sequence[str]:
        if keeps_ascii and term.isascii():
            return (term,)
        try:
            analyzer = idle.pop()
        except IndexError:
            import tantivy

            analyzer = tantivy.TextAnalyzerBuilder(tantivy.Tokenizer.raw()).filter(make(tantivy.Filter)).build()
        terms: list[str] = analyzer.analyze(term)
        idle.append(analyzer)
        return terms

    return expansion_filter(analyze, ("tantivy",))


# --- filters that are named by a string -----------------------------------------------------------------------------
def _lowercase(terms: pa.Array) -> pa.Array:
    """Lowercase each character independently. U+0130 is the only one whose lower case has two characters."""
    if Utf8.of(terms).data.max(initial=0) < 0x80:
        return pc.ascii_lower(terms)
    return pc.utf8_lower(pc.replace_substring(terms, "\u0130", "i\u0307"))


def _matching(pattern: str, *, removed: bool = False) -> TokenFilter:
    """Build a filter that keeps, or removes, the terms in which an RE2 pattern matches."""

    def passes(terms: pa.Array) -> pa.Array:
        found = pc.match_substring_regex(terms, pattern)
        return pc.invert(found) if removed else found

    return predicate_filter(passes)


def _with_ascii_digits(term: str) -> str:
    return "".join(str(unicodedata.decimal(one)) if one.isdecimal() else one for one in term)


def _compose(term: str) -> tuple[str, ...]:
    """Return the term in NFC and without joiners, or nothing if it had only those, as between two emoji."""
    term = unicodedata.normalize("NFC", term.translate(_WITHOUT_JOINERS))
    return (term,) if term else ()


_WITHOUT_JOINERS: Final = dict.fromkeys(map(ord, JOINERS))
_ARABIC_LETTERS: Final = str.maketrans("\u0622\u0623\u0625\u0629\u0649", "\u0627\u0627\u0627\u0647\u064a")
_ARABIC_MARKS: Final = dict.fromkeys([0x640, *range(0x64B, 0x660)])
"""The tatweel and the vowel marks."""

lowercase: Final = mapping(_lowercase)
chinese_alphanumeric: Final = _matching(r"[\p{Han}0-9A-Za-z]")
composed: Final = expansion_filter(_compose)
decimal_digits: Final = expansion_filter(lambda term: (_with_ascii_digits(term),))
arabic_normalized: Final = expansion_filter(lambda term: (term.translate(_ARABIC_LETTERS | _ARABIC_MARKS),))

NAMED: Final[Mapping[str, TokenFilter]] = {
    "lowercase": lowercase,
    "asciifolding": by_tantivy(lambda library: library.ascii_fold(), keeps_ascii=True),
    "alphanumonly": _matching("^[0-9A-Za-z]+$"),
    "cncharonly": _matching(r"\p{Han}"),
    "cnalphanumonly": chinese_alphanumeric,
    "removepunct": _matching(rf"[\p{{P}}{WHITE_SPACE}]", removed=True),
    "decimaldigit": decimal_digits,
    "arabic_normalization": arabic_normalized,
}


# --- filters that are described by an object ------------------------------------------------------------------------
def stop(stop_words: Sequence[str]) -> TokenFilter:
    """Build a filter that removes these words. Names such as `_english_` stand for a language's list."""
    known = STOP_LISTS.union(MORE_STOP_LISTS)
    languages = [word[1:-1] for word in stop_words if word[:1] == word[-1:] == "_" and word[1:-1] in known]
    plain = pa.array(set(stop_words) - {f"_{language}_" for language in languages}, pa.large_string())
    return chain_filters(
        [predicate_filter(lambda terms: pc.invert(pc.is_in(terms, plain))), *map(stop_list, languages)]
    )


def stop_list(language: str) -> TokenFilter:
    """Build a filter that removes a language's stop words."""
    if language in STOP_LISTS:
        return by_tantivy(lambda library: library.stopword(language))
    listed = import_optional("stopwordsiso", "stopwordsiso", f"the list of {language} stop words").stopwords
    plain = pa.array(sorted(listed(MORE_STOP_LISTS[language])), pa.large_string())
    return predicate_filter(lambda terms: pc.invert(pc.is_in(terms, plain)), ("stopwordsiso",))


def stemmer(language: str) -> TokenFilter:
    """Build the Snowball stemmer for a language in `STEMMED`."""
    return by_tantivy(lambda library: library.stemmer(language))


def _stop(parameters: Parameters) -> TokenFilter:
    if "stop_words" not in parameters:
        raise AnalyzerError("stop filter stop_words can't be empty")
    return stop(words(parameters["stop_words"], "stop_words filter"))


def _length(parameters: Parameters) -> TokenFilter:
    length_max = parameters.get("max")
    if not isinstance(length_max, int) or isinstance(length_max, bool) or length_max < 0:
        raise AnalyzerError("lenth max param was none or not uint")
    return predicate_filter(lambda terms: pc.less_equal(pc.binary_length(terms), min(length_max, TEXT_BYTES_MAX)))


def _decompounder(parameters: Parameters) -> TokenFilter:
    parts = words(parameters.get("word_list"), "decompounder word list")
    if not parts or not all(parts):
        raise AnalyzerError("decompounder word list can't be empty")
    return by_tantivy(lambda library: library.split_compound(parts))


def _stemmer(parameters: Parameters) -> TokenFilter:
    language = parameters.get("language")
    if not isinstance(language, str):
        raise AnalyzerError("stemmer language field should be string")
    if language.lower() not in STEMMED:
        raise AnalyzerError(f"create stemmer failed : unsupport language: {language}")
    return stemmer(language.lower())


def _regex(parameters: Parameters) -> TokenFilter:
    """Build a regex filter. It supports lookaround, which RE2 does not, and so needs a per-term timeout."""
    expression = parameters.get("expr")
    if not isinstance(expression, str):
        raise AnalyzerError("regex filter expr should be string")
    search = compiled_pattern(expression).search

    def passes(term: str) -> bool:
        try:
            return search(term, timeout=PATTERN_WITHIN_S, concurrent=True) is not None
        except TimeoutError:
            raise AnalyzerError(f"regex filter expr {expression} takes too long on a term; make it simpler") from None

    return predicate_filter(
        lambda terms: pa.array([passes(term) for term in terms.to_pylist()], pa.bool_()), ("regex",)
    )


def _synonym(parameters: Parameters) -> TokenFilter:
    expands = parameters.get("expand", True)
    if not isinstance(expands, bool):
        raise AnalyzerError("create synonym filter failed, `expand` must be bool")
    table = synonym_table(words(parameters.get("synonyms", []), "synonym filter synonyms"), expands)
    return expansion_filter(lambda term: table.get(term) or (term,))


def _pinyin(parameters: Parameters) -> TokenFilter:
    """Build a filter that converts Chinese words to toneless pinyin: per character, joined, or as initials."""
    chosen = {}
    for name, default in _PINYIN_FORMS.items():
        chosen[name] = parameters.get(name, default)
        if not isinstance(chosen[name], bool):
            raise AnalyzerError(f"{name} must be a boolean value")
    spoken = import_optional("pypinyin", "pypinyin", "the filter pinyin").lazy_pinyin

    def forms(term: str) -> list[str]:
        sounds = spoken(term, errors="ignore")
        found = [term] if chosen["keep_original"] else []
        found += sounds if chosen["keep_full_pinyin"] else []
        if sounds and chosen["keep_joined_full_pinyin"]:
            found.append("".join(sounds))
        if sounds and chosen["keep_separate_first_letter"]:
            found.append("".join(sound[0] for sound in sounds))
        return found

    return expansion_filter(forms, ("pypinyin",))


_DESCRIBED: Final[Mapping[str, Callable[[Parameters], TokenFilter]]] = {
    "stop": _stop,
    "length": _length,
    "decompounder": _decompounder,
    "stemmer": _stemmer,
    "regex": _regex,
    "synonym": _synonym,
    "pinyin": _pinyin,
    "removepunct": lambda parameters: NAMED["removepunct"],
}


def make_filter(description: object) -> TokenFilter:
    """Build the filter described by one item of an analyzer's `filter` list."""
    if description == "pinyin":
        return _pinyin({})
    if isinstance(description, str):
        if description not in NAMED:
            raise AnalyzerError(f"build analyzer failed, filter not found :{description}")
        return NAMED[description]
    if not isinstance(description, dict):
        raise AnalyzerError("a filter should be a string or an object")
    if "type" not in description:
        raise AnalyzerError("no type field in filter params")
    kind = description["type"]
    if not isinstance(kind, str):
        raise AnalyzerError("filter type should be string")
    if kind not in _DESCRIBED:
        raise AnalyzerError(f"unsupport filter type: {kind}")
    return _DESCRIBED[kind](description)
