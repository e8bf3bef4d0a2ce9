"""Guesses the encoding of text that is not Unicode."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

WINDOWS_WESTERN: Final = "cp1252"
_WESTERN: Final = (
    "àâæçéèêëîïôœùûü",
    "äöüßé",
    "áéíñóúü",
    "áàâãçéêíóôõú",
    "àèéìòóùçíï",
    "åæøäöé",
    "áðéíóúýþæö",
    "äöõüšž",
)
_CENTRAL: Final = ("áčďéěíňóřšťúůýž", "áäčďéíĺľňóôŕšťúýž", "ąćęłńóśźż", "áéíóöőúüű", "čćđšž", "ăâîşţ")
_ALPHABETS: Final = {
    WINDOWS_WESTERN: _WESTERN,
    "cp1250": _CENTRAL,
    "iso8859_2": _CENTRAL,
    "cp1254": ("çğıİöşüâî",),
    "cp1257": ("ąčęėįšųūž", "āčēģīķļņšūž"),
    "mac_roman": _WESTERN,
    "cp850": _WESTERN,
}
"""The letters beyond ASCII of each language that a Latin code page serves. The earliest page wins a tie."""
_SYMBOL: Final = "[€£¥¢°±²³µ·«»¿¡§©®ªº¼½¾×‘“”„‚•™]"
_PUNCTUATION: Final = re.compile(rf"[’´–—…\xa0\xad]|(?<![a-z]){_SYMBOL}|{_SYMBOL}(?![a-z])")
"""A symbol within a word is a letter of another code page."""
_LATIN_RUN_BYTES_MAX: Final = 3
_SHARE_MIN: Final = 0.9


def guess_encoding(text: bytes) -> str:
    """Return the likeliest encoding of these lines."""
    from charset_normalizer import from_bytes

    if encoding := _guess_latin(text):
        return encoding
    best = from_bytes(text).best()
    return WINDOWS_WESTERN if best is None else best.encoding


def _guess_latin(text: bytes) -> str | None:
    """Return the Latin code page in which the accented letters are those of one language, if the text is Latin.

    The library cannot tell these pages apart in a few lines: it reads French as Czech.
    """
    runs = [len(run) for run in re.findall(rb"[\x80-\xff]+", text)]
    is_latin = sum(length for length in runs if length <= _LATIN_RUN_BYTES_MAX) >= _SHARE_MIN * sum(runs)
    if not runs or not is_latin:
        return None
    shares = {encoding: _share_in(text, encoding, alphabets) for encoding, alphabets in _ALPHABETS.items()}
    best = max(shares, key=shares.__getitem__)
    if shares[best] >= _SHARE_MIN:
        return best
    has_several_languages = _share_in(text, WINDOWS_WESTERN, ("".join(_WESTERN),)) >= _SHARE_MIN
    return WINDOWS_WESTERN if has_several_languages else None


def _share_in(text: bytes, encoding: str, alphabets: tuple[str, ...]) -> float:
    """Return the share of the characters beyond ASCII that are punctuation or in the alphabet that fits best."""
    try:
        decoded = text.decode(encoding)
    except UnicodeDecodeError:
        return 0.0
    letters = Counter(re.findall("[^\0-\x7f]", _PUNCTUATION.sub("", decoded)))
    known = max(sum(letters[letter] for letter in {*alphabet, *alphabet.upper()}) for alphabet in alphabets)
    return 1 - (letters.total() - known) / len(re.findall("[^\0-\x7f]", decoded))
