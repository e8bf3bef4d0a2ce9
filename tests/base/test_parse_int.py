"""Parsing of integers sent by clients as strings."""

from __future__ import annotations

import pytest

from elanus.base.parse_int import parse_int64


@pytest.mark.parametrize("number", [0, 7, -7, 2**63 - 1, -(2**63)])
def test_64_bit_integers_are_parsed(number: int) -> None:
    assert parse_int64(str(number)) == number


@pytest.mark.parametrize("text", ["", "-", "--1", "+1", "1.0", " 1", "1_0", "²", "٣", str(2**63), "9" * 5000])
def test_non_integers_return_none(text: str) -> None:
    assert parse_int64(text) is None
