"""The chunked JSON file reader matches the standard library for any chunk size."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest

from elanus.rows.from_json import WrittenValueError
from elanus.rows.json_reader import json_objects_of

TEXTS = ("", "plain", 'a "quoted" one', "\\", '\\"', "{[", "]}", "é🙂", "\n", '"', "\\\\")


def _rows(chance: random.Random, count: int) -> list[dict[str, Any]]:
    def value(depth: int) -> Any:
        kinds = [chance.choice(TEXTS), chance.randrange(-9, 9), None, True, chance.random()]
        if depth:
            kinds += [[value(depth - 1) for _ in range(chance.randrange(3))], {chance.choice(TEXTS): value(depth - 1)}]
        return chance.choice(kinds)

    return [{chance.choice(TEXTS): value(2) for _ in range(chance.randrange(4))} for _ in range(count)]


def _found(text: str, piece_bytes: int, *, are_lines: bool = False) -> list[dict[str, Any]]:
    pieces = json_objects_of(memoryview(text.encode()), are_lines=are_lines, piece_bytes=piece_bytes)
    return [row for piece in pieces for row in piece]


@pytest.mark.parametrize("seed", range(30))
def test_chunked_read_matches_whole_file(seed: int) -> None:
    chance = random.Random(seed)
    rows = _rows(chance, chance.randrange(12))
    size = chance.choice([1, 2, 7, 64, 1 << 20])
    plain, indent = chance.random() < 0.5, chance.choice([None, 2])
    listed = json.dumps(rows, ensure_ascii=plain, indent=indent)
    wrapped = json.dumps({"rows": rows}, ensure_ascii=plain, indent=indent)
    lines = "\n".join(json.dumps(row, ensure_ascii=plain) for row in rows)
    assert _found(listed, size) == _found(" \ufeff"[1:] + wrapped + "\n", size) == rows
    assert _found(lines + "\n", size, are_lines=True) == _found(lines, size) == rows


@pytest.mark.parametrize(
    "text",
    [
        '[{"a": 1}',
        '[{"a": 1}, 5]',
        '[{"a": 1}] x',
        '{"rows": [{"a": 1}]',
        '[{"a": }]',
        "[[1]]",
        '{"a": 1',
        "5",
        '["a"]',
    ],
)
def test_content_other_than_a_list_of_objects_is_rejected(text: str) -> None:
    for size in (3, 1 << 20):
        with pytest.raises(WrittenValueError):
            _found(text, size)
