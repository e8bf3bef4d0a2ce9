"""A small request with new values makes few Python calls. Unlike its time, no load disturbs their number.

The counts cover Elanus's own functions from the proxy down, over a sealed segment and growing rows, without
the harness's checks of cached plans. `bench.parts.small_reads` measures the whole server.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median
from types import FrameType
from typing import Any

import pytest

import elanus
from elanus.model.schema import FieldSchema
from elanus.model.ttl import TTL_PROPERTY
from elanus.model.types import DataType
from elanus.testing.client import FIELDS, Client, row
from elanus.testing.harness.standalone import Options, World, play
from tests.nodes.reads.test_read_plan import BOUNDED, NO_MERGES

PACKAGE = str(Path(elanus.__file__).parent)
TAGS = FieldSchema(0, "tags", DataType.ARRAY, element_type=DataType.INT64, type_params={"max_capacity": "4"})
META = FieldSchema(0, "meta", DataType.JSON)

Request = Callable[[Client, int], Awaitable[Any]]


def search(text: str, k: int = 10) -> Request:
    return lambda client, n: client.search_reply(
        [n, 0], k, filter=text.format(n=n, m=n + 2), output_fields=("name", "meta"), consistency=BOUNDED
    )


def query(text: str, *fields: str, **more: Any) -> Request:
    return lambda client, n: client.query(text.format(n=n), fields, consistency=BOUNDED, **more)


CALLS_MAX: dict[str, tuple[int, Request]] = {
    "top 10": (200, search("")),
    "top 100": (270, search("", 100)),
    "tenant": (315, search('name == "é{n}"')),
    "range": (360, search("{n} <= value < {m}")),
    "array": (370, search("array_contains(tags, {n})")),
    "JSON key": (220, query('meta["doc"] == "d{n}"', "id")),
    "null": (445, query("name is null and value > {n}", "value", limit=10)),
    "count": (175, query('name == "é{n}"', "count(*)")),
    "get": (275, query("id in [{n}, 610]", "*")),
}


def make_row(key: int) -> dict[str, Any]:
    return row(key, key % 90, name=f"é{key % 40}" if key % 50 else None, tags=[key % 30, 99], meta={"doc": f"d{key}"})


async def count_calls(request: Awaitable[Any]) -> int:
    count = 0

    def profile(frame: FrameType, event: str, _: object) -> None:
        nonlocal count
        name = frame.f_code.co_filename
        count += event == "call" and name.startswith(PACKAGE) and "testing" not in name

    sys.setprofile(profile)
    try:
        await request
    finally:
        sys.setprofile(None)
    return count


@pytest.mark.parametrize("properties", [{}, {TTL_PROPERTY: "3600"}], ids=["plain", "TTL"])
def test_small_requests_make_few_calls(properties: dict[str, str]) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(*FIELDS, TAGS, META))
        world.process.streaming._execution.checks_plans = False
        world.process.proxy._cache._checks_plans = False
        await client.create(properties=NO_MERGES | properties)
        await client.insert(list(map(make_row, range(600))))
        await client.flush()
        await world.settle()
        await client.insert(list(map(make_row, range(600, 800))))
        counts = {}
        for name, (_, request) in CALLS_MAX.items():
            counts[name] = median([await count_calls(request(client, n)) for n in range(1, 9)][4:])
        assert {name: count for name, count in counts.items() if count > CALLS_MAX[name][0]} == {}

    play(scenario, Options())
