"""LIKE matches what a matcher in plain Python does, with the text kernel's pass over the column and without it."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from unittest.mock import patch

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from elanus.expr.operators.like import LikePattern, compile_like, compile_regex
from elanus.model.columns import STRING
from elanus.text.native import KERNEL
from tests.text.test_text_kernel import running

LETTERS = ["a", "a", "b", "ab", "\n", "\0", "\\", "%", "_", ".", "é", "語", "😀", "a" * 70]


@pytest.fixture(params=["kernel", "arrow"])
def _either(request: pytest.FixtureRequest) -> Iterator[None]:
    if request.param == "kernel" and not KERNEL.wait():
        pytest.skip("the text kernel cannot run here")
    with running(KERNEL.entries if request.param == "kernel" else {}):
        yield


def split_pattern(pattern: str) -> list[bytes]:
    """Return the literals and wildcards of a pattern. The wildcards are b"" for `%` and b"\\xff" for `_`."""
    plain = re.fullmatch(r"(%?)(.*?)((?<!\\)(?:\\\\)*%|)", pattern, re.DOTALL)
    assert plain is not None
    head, body, tail = plain[1], plain[2] + plain[3][:-1], plain[3][-1:]
    if not re.search("[%_]", re.sub(r"\\[%_]", "", body)):
        literal = re.sub(r"\\([%_])", r"\1", body).encode()
        return [b""] * len(head) + [literal] * bool(literal) + [b""] * len(tail)
    wildcards = {"%": b"", "_": b"\xff"}
    tokens = re.findall(r"\\.|[^\\]", pattern, re.DOTALL)
    return [wildcards.get(token, token[-1].encode()) for token in tokens]


def is_match(parts: list[bytes], text: bytes) -> bool:
    ends = {0}
    for part in parts:
        if not part:
            ends = set(range(min(ends, default=len(text) + 1), len(text) + 1))
        else:
            ends = {end + len(part) for end in ends if part == b"\xff" or text.startswith(part, end)}
    return len(text) in ends


@pytest.mark.usefixtures("_either")
@pytest.mark.parametrize("seed", range(3))
def test_patterns_match_what_python_matches(seed: int) -> None:
    rng = random.Random(seed)
    texts = [
        "".join(rng.choices(LETTERS, k=rng.choice([0, 1, 3, 8]))) + "z" * rng.choice([0] * 9 + [300]) for _ in range(80)
    ]
    values, matched_count = pa.array(texts, STRING)[3:-3], 0
    for _ in range(40):
        parts = rng.choices([*LETTERS, *"%%%%%_", "\\%", "\\_"], k=rng.randrange(4))
        pattern = rng.choice(["", "%", "%"]) + "".join(parts) + rng.choice(["", "%", "%"])
        expected = [is_match(split_pattern(pattern), text.encode()) for text in texts[3:-3]]
        assert compile_like(pattern).matches(values).tolist() == expected, pattern
        matched_count += any(expected)
    assert matched_count > 10


@pytest.mark.usefixtures("_either")
def test_a_literal_is_found_at_every_offset_and_never_across_rows() -> None:
    texts = [text for size in range(600) for text in ("x" * size + "needle", "x" * size + "nee", "dle", "")]
    assert compile_like("%needle%").matches(pa.array(texts, STRING)).tolist() == ["needle" in text for text in texts]


@pytest.mark.usefixtures("_either")
def test_plain_text_in_either_case_matches_what_re2_matches() -> None:
    rng, letters = random.Random(0), [*"aAbBkK\u212asS\u017f\u00e9\u00c9@`.", "ab", "AB"]
    values = pa.array(["".join(rng.choices(letters, k=rng.randrange(12))) + "z" * 20 for _ in range(300)], STRING)
    for _ in range(80):
        pattern = "(?i)" + "".join(rng.choices([*letters, r"\."], k=rng.randint(1, 3)))
        assert compile_regex(pattern).matches(values).tolist() == pc.match_substring_regex(values, pattern).tolist()
    assert compile_regex("(?i)Systems").literal == b"tem"


def test_only_rows_with_the_longest_literal_are_matched() -> None:
    if not KERNEL.wait():
        pytest.skip("the text kernel cannot run here")
    values = pa.array(["a haystack"] * 1000 + ["a 100% needle", "100% needle a"], STRING)
    with patch.object(LikePattern, "_match_each", autospec=True, side_effect=LikePattern._match_each) as match_each:
        assert compile_like(r"%a%100\% needle%").matches(values).nonzero()[0].tolist() == [1000]
    assert [len(call.args[1]) for call in match_each.call_args_list] == [2]
