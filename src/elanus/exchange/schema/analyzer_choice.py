"""The analyzers that an import offers for full-text search, and the choice of one from a sample of the texts."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from importlib.util import find_spec
from typing import Any, Final, NamedTuple

from elanus.exchange.notes import Advice, Note, Option
from elanus.text.characters import marks

STANDARD: Final = "standard"
UNICODE: Final = "unicode"
"""Keeps words with combining marks whole. Milvus and Elanus 0.3 lack it."""
_FUNCTION_WORDS: Final = {
    "english": "the and of to is with for that this are from was it",
    "german": "der die das und ist mit für ein eine nicht von den im auf zu",
    "french": "le les et est une des du pour dans avec qui sur au à pas",
    "spanish": "el los las y es del por con una para que su al",
    "italian": "il gli della che è per con di non sono nel una",
    "portuguese": "o os não uma com do da em para que é dos ao",
    "dutch": "het een van en voor niet op zijn dat met naar",
    "russian": "и в не на что с по это как из для",
}
"""Frequent words of the languages that have a stemmer here."""
ANALYZERS: Final[dict[str, dict[str, Any]]] = {
    STANDARD: {"type": STANDARD},
    UNICODE: {"type": UNICODE},
    **{
        language: {"tokenizer": STANDARD, "filter": ["lowercase", {"type": "stemmer", "language": language}]}
        for language in _FUNCTION_WORDS
    },
    "english": {"type": "english"},
    "chinese": {"tokenizer": "jieba", "filter": ["cnalphanumonly", "lowercase"]},
    "japanese": {"tokenizer": {"type": "lindera", "dict_kind": "ipadic"}, "filter": ["removepunct", "lowercase"]},
    "korean": {"tokenizer": {"type": "lindera", "dict_kind": "ko-dic"}, "filter": ["removepunct", "lowercase"]},
    "icu": {"tokenizer": "icu", "filter": ["removepunct", "lowercase"]},
}
"""The `analyzer_params` for each name."""
_FOLDING: Final = ["lowercase", "asciifolding"]
_FOLDED_ANALYZERS: Final[dict[str, dict[str, Any]]] = {
    STANDARD: {"tokenizer": STANDARD, "filter": _FOLDING},
    **{
        language: {"tokenizer": STANDARD, "filter": [*_FOLDING, {"type": "stemmer", "language": language}]}
        for language in _FUNCTION_WORDS
    },
    **{
        language: {"tokenizer": STANDARD, "filter": [*ANALYZERS[language]["filter"], "asciifolding"]}
        for language in ("french", "portuguese")
    },
    "icu": {"tokenizer": "icu", "filter": ["removepunct", *_FOLDING]},
}
"""The same without accents. Folding comes first, so that a word has one stem however it is typed.

French and Portuguese are stemmed first, since their commonest endings have accents: -ée, -ção.
"""
_FOLDED_ANALYZERS["english"]["filter"].append({"type": "stop", "stop_words": ["_english_"]})
_ACCENTED: Final = re.compile("[\u00c0-\u024f\u1e00-\u1eff]")
"""The Latin letters beyond ASCII."""
_ACCENTED_WORD_SHARE_MAX: Final = 2 / 3
"""Above it, as in Vietnamese, the accents are what tells words apart."""
_ALSO_IN_ENGLISH: Final = frozenset(
    "van von der den zu da do dos del della di le les du des el los las y al non per et con die met pour".split()  # noqa: SIM905
)
"""Function words that an English table has too, as words of its own or in names such as Los Angeles."""
_FOREIGN_LETTER_SHARE_MIN: Final = 0.3
_FOREIGN_WORD_SHARE_MIN: Final = 0.05
_FOREIGN_WORDS_MIN: Final = 2
_LOANWORDS_MAX: Final = 12
"""So many words such as café and jalapeño are no evidence without a function word."""
_UNSPACED_SCRIPTS: Final = (
    ("japanese", re.compile("[\u3040-\u30ff]")),
    ("korean", re.compile("[\uac00-\ud7a3]")),
    ("icu", re.compile("[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff]")),  # Thai, Lao, Burmese, Khmer
    ("chinese", re.compile("[\u3400-\u9fff]")),
)
"""Scripts whose words the standard tokenizer cannot find. Japanese has Chinese characters too, so it comes first."""
_SCRIPT_SHARE_MIN: Final = 0.05
_MARKED_WORD_SHARE_MIN: Final = 0.01
_FUNCTION_WORD_SHARE_MIN: Final = 0.08
_ASCII_SHARE_MIN: Final = 0.99
_ENGLISH_ASCII_SHARE_MIN: Final = 0.9
_ENGLISH_WORD_SHARE_MIN: Final = 0.01
_ENGLISH_WORDS_MIN: Final = 100
"""Fewer words may be English without any function word."""
_URL: Final = re.compile(
    r"(?<![\w.+-])(?:[\w.+-]++(?:://|@\w)|www\.|data:\w++/|(?>[\w-]++\.)++(?:[a-z]{2,}+/|(?:com|org|net)\b))[!-~]*+",
    re.ASCII,
)
"""Also without its scheme, and a mail address."""
_UNSPACED: Final = "|".join(script.pattern for name, script in _UNSPACED_SCRIPTS if name != "korean")
_UNSPACED_PAIR: Final = re.compile(f"(?:{_UNSPACED}){{1,2}}")
_WHOLE_WORD: Final = re.compile(r"\b[^\W\d_]++\b")
"""The letters of a hash or a serial number are none."""
_PHRASE_SHARE_MIN: Final = 0.25
_HASH: Final = re.compile(
    r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
    r"|(?<![0-9a-z])(?=[0-9a-f]*\d[a-f])[0-9a-f]{16,}"
    r"|(?<![0-9a-z])(?=(?:[0-9a-z]*?\d[a-z]){2})[0-9a-z]{20,}",
    re.ASCII | re.IGNORECASE,
)
"""A UUID, a hexadecimal digest, or a long run in which digits and letters alternate, such as a ULID."""
_CODE: Final = re.compile(r"[^\W\d_]|^\d[\d./-]{3,}$")
"""Finds a letter, or matches a number that stayed text, such as 01234 or 46.17.2."""
_DOTTED: Final = re.compile(r"[\d-]+[./][\d./-]*")


class Wordiness(NamedTuple):
    """How well a column serves full-text search. Greater is better."""

    has_phrases: bool
    """Whether a good share of its values have several words."""
    distinct_count: int


def measure_wordiness(texts: Sequence[str]) -> Wordiness:
    """Count the alphabetic words outside URLs. In a script without spaces, two characters count as a word."""
    spaced = [_UNSPACED_PAIR.sub(r" \g<0> ", _URL.sub(" ", text.lower())) for text in texts if text]
    phrase_count = sum(len(list(filter(_WHOLE_WORD.search, text.split()))) > 1 for text in spaced)
    return Wordiness(phrase_count > _PHRASE_SHARE_MIN * len(spaced), len(set(_WHOLE_WORD.findall(" ".join(spaced)))))


def are_hashes(texts: Sequence[str]) -> bool:
    """Return whether most of these values are UUIDs or hashes, which nobody types."""
    values = list(filter(None, texts))
    return 2 * sum(" " not in value and bool(_HASH.search(value)) for value in values) > len(values)


def has_words_or_codes(texts: Sequence[str]) -> bool:
    """Return whether one of these values has a word or a code outside URLs and hashes."""
    return any(_CODE.search(_HASH.sub(" ", _URL.sub(" ", text.lower()))) for text in texts)


def are_dotted_numbers(texts: Sequence[str]) -> bool:
    """Return whether the only words or codes among these values are numbers with dots or slashes."""
    return not has_words_or_codes([text for text in texts if not _DOTTED.fullmatch(_HASH.sub(" ", text))])


def analyzer_parameters(name: str, *, folds_accents: bool) -> dict[str, Any]:
    """Return the `analyzer_params` for a name. Not every analyzer can fold accents."""
    return _FOLDED_ANALYZERS[name] if folds_accents and name in _FOLDED_ANALYZERS else ANALYZERS[name]


def should_fold_accents(texts: Sequence[str]) -> bool:
    """Return whether searches of these texts should ignore accents."""
    words = _words(texts)
    return sum(map(bool, map(_ACCENTED.search, words))) <= _ACCENTED_WORD_SHARE_MAX * len(words)


def choose_analyzer(texts: Sequence[str]) -> str:
    """Return the name of the best analyzer for these texts among those that are installed here."""
    best = _best_analyzer(texts)
    if best not in ("japanese", "korean", "icu"):
        return best
    return "icu" if find_spec("icu4py") else "chinese" if best == "japanese" else STANDARD


def describe_choice(field: str, analyzer: str, texts: Sequence[str]) -> str:
    """Return the note that names a field's analyzer, and a better one if the texts need it."""
    best = _best_analyzer(texts)
    note = f"full-text search on {field} uses the {analyzer} analyzer"
    if best == analyzer or best not in dict(_UNSPACED_SCRIPTS):
        return Note(note, Advice("; ", Option("analyzer"), " chooses another"))
    extra = "" if best == "chinese" else f", which needs the extra `{best}` on the server"
    return Note(note, Advice("; this text is better served by ", Option("analyzer", best), extra))


def is_english(texts: Sequence[str]) -> bool:
    """Return whether a model that knows only English serves these texts."""
    words = _words(texts)
    letters = "".join(words)
    analyzer = _best_analyzer(texts)
    ascii_count = len(letters.encode("ascii", "ignore"))
    if analyzer in dict(_UNSPACED_SCRIPTS) or ascii_count < _ENGLISH_ASCII_SHARE_MIN * len(letters):
        return False
    scores = _count_function_words(words)
    if scores["english"] < _ENGLISH_WORD_SHARE_MIN * len(words):
        # Indonesian or Swahili has neither known function words nor other letters.
        return len(words) < _ENGLISH_WORDS_MIN and (not words or analyzer == "english")
    return analyzer == "english" or scores["english"] == max(scores.values())


def is_foreign(texts: Sequence[str]) -> bool:
    """Return whether there is evidence of another language than English. Names and codes are none."""
    words = _words(texts)
    letters = "".join(words)
    latin_count = len(letters.encode("ascii", "ignore")) + len(_ACCENTED.findall(letters))
    if len(letters) - latin_count > _FOREIGN_LETTER_SHARE_MIN * len(letters):
        return True
    lower_case = set(filter(str.islower, re.findall(r"[^\W\d_]+", " ".join(texts))))
    known = {word for language, common in _FUNCTION_WORDS.items() if language != "english" for word in common.split()}
    signs = {word for word in lower_case if word in known or _ACCENTED.search(word)} - _ALSO_IN_ENGLISH
    count = sum(word in signs for word in words)
    is_frequent = count >= _FOREIGN_WORD_SHARE_MIN * len(words) and count > _count_function_words(words)["english"]
    may_be_loanwords = all(word not in known and max(word) <= "\xff" for word in signs)
    return is_frequent and len(signs) >= (_LOANWORDS_MAX + 1 if may_be_loanwords else _FOREIGN_WORDS_MIN)


def _words(texts: Sequence[str]) -> list[str]:
    return re.findall(r"[^\W\d_]+", _URL.sub(" ", " ".join(texts).lower()))


def _count_function_words(words: Sequence[str]) -> dict[str, int]:
    counts = Counter(words)
    return {language: sum(counts[word] for word in common.split()) for language, common in _FUNCTION_WORDS.items()}


def _best_analyzer(texts: Sequence[str]) -> str:
    words = _words(texts)
    letters = "".join(words)
    if not letters:
        return STANDARD
    for name, script in _UNSPACED_SCRIPTS:
        if len(script.findall(letters)) >= _SCRIPT_SHARE_MIN * len(letters):
            return name
    if _marked_word_share(texts) >= _MARKED_WORD_SHARE_MIN:
        return UNICODE
    scores = _count_function_words(words)
    language = max(scores, key=scores.__getitem__)
    if scores[language] >= _FUNCTION_WORD_SHARE_MIN * len(words):
        return language
    # Titles and keywords have few function words.
    return "english" if len(letters.encode("ascii", "ignore")) >= _ASCII_SHARE_MIN * len(letters) else STANDARD


def _marked_word_share(texts: Sequence[str]) -> float:
    """Return the share of words that the standard analyzer would cut at a mark, or not match to their NFC form."""
    text = " ".join(texts)
    present = {character for character in set(text) if marks()[ord(character)]}
    words = text.split()
    marked = sum(not present.isdisjoint(word) or not unicodedata.is_normalized("NFC", word) for word in words)
    return marked / len(words)
