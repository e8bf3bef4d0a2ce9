"""A large write waits for memory once, before it is decoded, and never for the memory of other waiting writes."""

from __future__ import annotations

import asyncio
import json
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.limits import MIB
from elanus.base.process.memory_budget import QUEUE_TIMEOUT_S, Consumer, MemoryBudget, MemoryFullError
from elanus.base.runtime.interfaces import Runtime
from elanus.http.application import HttpRequest, Peer
from elanus.model.errors import RequestError
from elanus.testing.client import Client, row
from elanus.testing.harness.standalone import World, play
from elanus.wire import request_size
from elanus.wire.request_size import estimate_json_bytes, estimate_written_bytes
from elanus.wire.rest import dispatch
from elanus.wire.rest.dispatch import RestDispatcher
from tests.support.plain_wire import make_dispatcher

LIMIT_BYTES = 100 * MIB
ROW_COUNT = 4000


def make_roles(context: ProcessContext) -> Roles:
    budget = MemoryBudget(LIMIT_BYTES, context.runtime.clock, write_share=0.95)
    return Roles(replace(context, runtime=replace(context.runtime, memory=budget)))


def find_runtime(world: World) -> Runtime:
    return world.process.streaming._storage.runtime


async def insert(world: World, client: Client, data: list[Any]) -> dict[str, Any]:
    runtime = find_runtime(world)
    calls = make_dispatcher(world.proxy, runtime, report=pytest.fail)
    body = json.dumps({"collectionName": client.name, "data": data}).encode()
    request = HttpRequest("POST", "/v2/vectordb/entities/insert", ((b"host", b"localhost"),), body, Peer("unix:"))
    return json.loads((await RestDispatcher(runtime, calls, version="0", allowed=frozenset()).respond(request)).body)


def make_rows() -> list[dict[str, Any]]:
    return [{"id": key, "vector": [0.5, key], "value": key} for key in range(ROW_COUNT)]


@pytest.fixture
def on_decode(monkeypatch: pytest.MonkeyPatch) -> list[Callable[[], object]]:
    callbacks, body_of = list[Callable[[], object]](), dispatch.body_of

    def decode(*arguments: Any) -> Any:
        for callback in callbacks:
            callback()
        return body_of(*arguments)

    monkeypatch.setattr(dispatch, "body_of", decode)
    return callbacks


def test_a_write_is_not_decoded_while_memory_is_full(on_decode: list[Callable[[], object]]) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        on_decode.append(pytest.fail)
        began_s = find_runtime(world).clock.monotonic_s()
        with find_runtime(world).memory.charge(Consumer.BUILDS, LIMIT_BYTES):
            assert (await insert(world, client, make_rows()))["code"] == MemoryFullError.code
        assert find_runtime(world).clock.monotonic_s() - began_s == pytest.approx(QUEUE_TIMEOUT_S, abs=0.5)
        refusal = await insert(world, client, [{}] * 1_000_000)
        assert refusal["code"] == RequestError.code and "write fewer rows" in refusal["message"]
        assert await client.count() == 0

    play(scenario, parts=make_roles)


def test_a_decoded_write_waits_no_further(on_decode: list[Callable[[], object]]) -> None:
    async def scenario(world: World) -> None:
        client, filled = Client(world), []
        await client.create()
        find_runtime(world).memory.track(Consumer.BUILDS, lambda: sum(filled))
        on_decode.append(lambda: filled.append(LIMIT_BYTES))
        assert (await insert(world, client, make_rows()))["code"] == 0
        filled.clear()
        assert await client.count() == ROW_COUNT

    play(scenario, parts=make_roles)


def test_waiting_writes_do_not_wait_for_each_others_rows() -> None:
    async def scenario(world: World) -> None:
        client, sent = Client(world), list(range(4))
        await client.create(shard_count=1)
        batch_bytes = 24 * ROW_COUNT

        def count_bytes() -> int:
            return int(0.95 * LIMIT_BYTES) + (len(sent) - 2) * batch_bytes - memory.held_bytes(Consumer.GROWING)

        async def write(number: int) -> None:
            await client.insert([row(number * ROW_COUNT + key) for key in range(ROW_COUNT)])
            sent.pop()

        memory = find_runtime(world).memory
        memory.track(Consumer.BUILDS, count_bytes)
        await asyncio.gather(*map(write, range(4)))

    play(scenario, parts=make_roles)


RANDOM = np.random.default_rng(0)
VALUES: dict[str, Callable[[], Any]] = {
    "floats": lambda: RANDOM.random(768).tolist(),
    "short floats": lambda: RANDOM.random(768).round(2).tolist(),
    "integers": lambda: RANDOM.integers(300, 999, 768).tolist(),
    "zeros": lambda: [0] * 768,
    "words": lambda: [f"w{number}" for number in range(500)],
}


@pytest.mark.parametrize("kind", VALUES)
@pytest.mark.parametrize(
    "estimate", [estimate_written_bytes, lambda data: estimate_json_bytes(b'{"data":%s}' % data, 1 << 40)]
)
def test_a_body_takes_about_its_estimate(kind: str, estimate: Callable[[bytes], int]) -> None:
    data = msgspec.json.encode([{"value": VALUES[kind]()} for _ in range(20)])
    tracemalloc.start()
    try:
        rows = msgspec.json.decode(data)
        columns = np.array([one["value"] for one in rows])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(columns) == len(rows)
    assert 0.7 <= estimate(data) / peak_bytes <= (2 if kind != "floats" else 1.25)


def test_the_values_of_a_filter_weigh_more_than_queries() -> None:
    queries, templates = (json.dumps({name: [[0.25] * 1000]}).encode() for name in ("data", "exprParams"))
    assert estimate_json_bytes(queries, MIB) < 45_000 and estimate_json_bytes(templates, MIB) > 64_000
    assert estimate_json_bytes(queries + b"\xff", MIB) > 64_000


@pytest.mark.parametrize("chunk_bytes", [16, 17, 18, 19, 1 << 20])
def test_marks_in_a_written_string_are_only_text(chunk_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_size, "_SCANNED_BYTES", chunk_bytes)
    text = json.dumps('{["a\\", \\\\' * 100)
    assert estimate_written_bytes(text.encode()) <= 4 * len(text)
    assert estimate_written_bytes(f"[{text}{',{}' * 1000}]".encode()) > 200 * 1000
