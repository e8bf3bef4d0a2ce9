"""Clients do not sleep for work that is done."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
from pymilvus import DataType, MilvusException
from pymilvus.client import async_grpc_handler, grpc_handler
from pymilvus.client.types import IndexState

import elanus
from elanus.client import internals
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow


def test_an_empty_index_needs_no_sleep(serve: Callable[..., LocalServer], monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_sleep(seconds: float) -> None:
        pytest.fail(f"the client sleeps for {seconds} s")

    for module, library in (
        (grpc_handler, time),
        (async_grpc_handler, asyncio),
        (internals, time),
        (internals, asyncio),
    ):
        monkeypatch.setattr(module, library.__name__, SimpleNamespace(**vars(library) | {"sleep": refuse_sleep}))
    uri = serve().uri
    with closing(elanus.connect(uri)) as client:
        schema = client.create_schema()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
        indexes = client.prepare_index_params("vector", metric_type="L2")

        async def create_index() -> None:
            async with await elanus.connect_async(uri) as async_client:
                await async_client.create_index("second", indexes)

        for name in ("first", "second"):
            client.create_collection(name, schema=schema)
        client.create_index("first", indexes)
        asyncio.run(create_index())
        assert client.list_indexes("first") == client.list_indexes("second") == ["vector"]


def wait_for_index(states: list[Any], timeout: float | None) -> Any:
    handler = SimpleNamespace(alloc_timestamp=int, get_index_state=lambda *_, **__: (states.pop(0), "reason"))
    return internals.view_of(handler, None).wait_for_creating_index("items", "vector", timeout)


def test_the_wait_for_an_index_ends_as_in_pymilvus() -> None:
    building = [IndexState.InProgress] * 3
    assert wait_for_index([*building, IndexState.Finished], 1e-9) == (True, "reason")
    assert wait_for_index([*building, IndexState.Failed], None) == (False, "reason")
    with pytest.raises(MilvusException, match="timeout in 0s"):
        wait_for_index(building, 0)
