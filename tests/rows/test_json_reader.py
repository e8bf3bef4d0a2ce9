"""The chunked JSON file reader matches the standard library for any chunk size."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest

from elanus.rows.from_json import WrittenValueError
from elanus.rows.json_reader import json_objects_of

TEXTS = ("", "plain", 'a "quoted" one', "\\", '\\"', "{[", "]}", "é🙂", "\n", '"', "\\\\")


def _rows(rng: random.Random, count: int) -> list[dict[str, Any]]:
    def value(depth: int) -> Any:
        kinds = [rng.choice(TEXTS), rng.randrange(-9, 9), None, True, rng.random()]
        if depth:
            kinds += [[value(depth - 1) for _ in range(rng.randrange(3))], {rng.choice(TEXTS): value(depth - 1)}]
        return rng.choice(kinds)

    return [{rng.choice(TEXTS): value(2) for _ in range(rng.randrange(4))} for _ in range(count)]


def _found(text: str, chunk_bytes: int, *, are_lines: bool = False) -> list[dict[str, Any]]:
    chunks = json_objects_of(memoryview(text.encode()), are_lines=are_lines, chunk_bytes=chunk_bytes)
    return [row for chunk in chunks for row in chunk]


@pytest.mark.parametrize("seed", range(30))
def test_chunked_read_matches_whole_file(seed: int) -> None:
    rng = random.Random(seed)
    rows = _rows(rng, rng.randrange(12))
    size = rng.choice([1, 2, 7, 64, 1 << 20])
    plain, indent = rng.random() < 0.5, rng.choice([None, 2])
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
