"""Append-only buffers hold what was appended, and reading after a write copies nothing."""

from __future__ import annotations

import random
from collections.abc import Callable

import pyarrow as pa
import pytest

from elanus.segment.growing_columns import GrowingArrowArray

KINDS: dict[str, tuple[pa.DataType, Callable[[int], object]]] = {
    "strings": (pa.large_string(), lambda n: "é" * (n % 4)),
    "binaries": (pa.large_binary(), lambda n: bytes(range(n % 5))),
    "lists of numbers": (pa.large_list(pa.int16()), lambda n: [n, -n][: n % 3]),
    "lists of booleans": (pa.large_list(pa.bool_()), lambda n: [n % 2 == 0, None, True][: n % 4]),
    "lists of strings": (pa.large_list(pa.large_string()), lambda n: [str(n), "", None][: n % 4]),
}


@pytest.mark.parametrize("name", KINDS)
def test_every_view_holds_the_rows_appended_before_it(name: str) -> None:
    (kind, value), rng = KINDS[name], random.Random(name)
    growing, expected, views = GrowingArrowArray(kind), [], []
    for _ in range(40):
        values = pa.array([value(rng.randrange(100)) for _ in range(rng.randrange(6))], kind)
        values = values[rng.randrange(3) :]
        if rng.random() < 0.5:
            growing.stage(values)
        if rng.random() < 0.8:
            growing.extend(values)
            expected += values.to_pylist()
        views.append(growing.view(len(expected)))
    for view in views:
        view.validate(full=True)
        assert view.to_pylist() == expected[: len(view)]


def test_a_read_after_a_write_does_not_copy_the_column() -> None:
    growing, addresses = GrowingArrowArray(pa.large_string()), []
    for count in range(1, 1025):
        growing.extend(pa.array(["word " * 20], pa.large_string()))
        addresses.append(growing.view(count).buffers()[2].address)
    assert sum(old != new for old, new in zip(addresses, addresses[1:], strict=False)) == 10  # noqa: RUF007
