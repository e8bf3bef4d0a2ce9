"""The words that may be corrected, and their spellings."""

from __future__ import annotations

import random
import string

import pyarrow as pa
import pytest

from elanus.text.edit_distance import find_similar_terms
from elanus.text.spelling import find_words, list_spellings, replace_words


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('a "quick", (brown) fox... jumps', ["quick", "brown", "jumps"]),
        ("l'agriculture Größe well-known подъезд", ["agriculture", "Größe", "known", "подъезд"]),
        ("abcde1 TR-3198-bravo snake_cased /usr/share C:\\Users someone@example setup.python", []),
        (".bashrc --verbose $HOMES #topics vector::resize color=green", []),
        ("ελληνικά 使用python编程 pаyment doesn't de\u0301veloppement", []),
        ("a" * 41, []),
    ],
)
def test_only_plain_words_may_be_corrected(text: str, words: list[str]) -> None:
    assert [word[0] for word in find_words(text)] == words


def test_a_word_is_not_replaced_within_a_code_or_a_longer_word() -> None:
    assert replace_words("pyhton, pyhtons /pyhton pyhton", {"pyhton": "python"}) == "python, pyhtons /pyhton python"


@pytest.mark.parametrize("letters", [string.ascii_lowercase, "абвёіїщ"])
def test_spellings_are_exactly_the_words_at_one_edit(letters: str) -> None:
    rng = random.Random(0)
    for _ in range(10):
        own = rng.sample(letters, 3)
        word = "".join(rng.choices(own[:2], k=5))
        others = sorted({"".join(rng.choices(own, k=rng.randint(4, 6))) for _ in range(500)} - {word})
        spellings = list_spellings(word)
        near = find_similar_terms(pa.array(others, pa.large_string()), [word], 1)
        assert set(spellings) & set(others) == {others[position] for position in near}
        assert len(find_similar_terms(pa.array(spellings, pa.large_string()), [word], 1)) == len(spellings)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("PYTON", "PYTHON"), ("Oython", "Python"), ("GitHbu", "GitHub"), ("fenetre", "fenêtre"), ("élêve", "élève")],
)
def test_spellings_keep_the_case_and_vary_accents(typed: str, meant: str) -> None:
    assert meant in list_spellings(typed)
