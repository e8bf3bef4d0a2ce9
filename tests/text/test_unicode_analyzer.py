"""The analyzer `unicode` keeps words with combining marks whole, and `elanus import` chooses it for them."""

from __future__ import annotations

import unicodedata

import pytest

from elanus.exchange.schema.analyzer_choice import choose_analyzer
from elanus.text.analyzer import make_analyzer

TEXTS = ("यह क्या है", "இன்று பள்ளி விடுமுறை", "আমি স্কুলে যাই", "ẹ̀kọ́ yorùbá", unicodedata.normalize("NFD", "le café est là"))


@pytest.mark.parametrize("text", TEXTS)
def test_words_stay_whole_in_either_normal_form(text: str) -> None:
    analyzer = make_analyzer({"type": "unicode"})
    for form in ("NFC", "NFD"):
        sent = unicodedata.normalize(form, text.upper())
        assert analyzer.terms(f"{sent}, ok") == [*unicodedata.normalize("NFC", text).split(), "ok"]
        tokens = analyzer.tokens([sent])
        assert [sent.encode()[a:b].decode() for a, b in zip(tokens.starts, tokens.ends, strict=True)] == sent.split()
    assert choose_analyzer([text]) == "unicode"
    assert make_analyzer().terms(text) != analyzer.terms(text)


def test_joiners_and_emoji() -> None:
    analyzer = make_analyzer({"type": "unicode", "stop_words": ["a"]})
    assert analyzer.terms("A hy\xadphen ශ්\u200dරී ❤\ufe0flove 👩\u200d💻") == ["hyphen", "ශ්රී", "love"]
    assert analyzer.terms("A plain-text query") == ["plain", "text", "query"]


def test_other_text_keeps_its_analyzer() -> None:
    assert make_analyzer().terms("क्या") == ["क", "या"]
    assert choose_analyzer(["le café est sur la table ❤\ufe0f"]) == "french"
