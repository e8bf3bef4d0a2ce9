"""On random calls, valid or not, Elanus's clients return and raise what plain pymilvus's do, and store the same rows.

Each pair of clients works on two databases with the same collections. A write goes through ours to one and through
pymilvus's to the other. A read goes through both to the first.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import logging
import pickle
import random
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any

import grpc
import numpy as np
import pytest
from pymilvus import AsyncMilvusClient, DataType, Function, FunctionType, MilvusClient, MilvusException

import elanus
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow
DIMENSION = 4
KEYS_MAX = 40
METHODS = ("search", "query", "get", "insert", "upsert", "delete")
FIELDS: dict[str, dict[str, tuple[DataType, dict[str, Any]]]] = {
    "plain": {
        "id": (DataType.INT64, {"is_primary": True}),
        "vector": (DataType.FLOAT_VECTOR, {"dim": DIMENSION}),
        "number": (DataType.INT16, {}),
        "text": (DataType.VARCHAR, {"max_length": 12}),
        "flag": (DataType.BOOL, {}),
        "ratio": (DataType.FLOAT, {}),
    },
    "dynamic": {
        "id": (DataType.INT64, {"is_primary": True}),
        "vector": (DataType.FLOAT_VECTOR, {"dim": DIMENSION}),
        "number": (DataType.INT16, {}),
    },
    "rich": {
        "name": (DataType.VARCHAR, {"is_primary": True, "max_length": 12}),
        "vector": (DataType.FLOAT_VECTOR, {"dim": DIMENSION}),
        "half": (DataType.FLOAT16_VECTOR, {"dim": DIMENSION}),
        "number": (DataType.INT16, {"nullable": True}),
        "ratio": (DataType.DOUBLE, {"default_value": 0.5}),
        "text": (DataType.VARCHAR, {"max_length": 12, "enable_analyzer": True}),
        "document": (DataType.JSON, {}),
        "tags": (DataType.ARRAY, {"element_type": DataType.INT64, "max_capacity": 4}),
    },
}
ODD_VALUES = (None, "x", b"x", 1.5, True, 2**70, 40_000, [], [1.0], "y" * 13, float("nan"), {"a": 1}, np.zeros(4, int))


@pytest.fixture(scope="module")
def uri(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    server = LocalServer(tmp_path_factory.mktemp("store")).wait_ready()
    yield server.uri
    server.kill()


def create_database(uri: str, database: str) -> None:
    MilvusClient(uri).create_database(database)
    client = MilvusClient(uri, db_name=database)
    for collection, fields in FIELDS.items():
        schema, indexes = (
            client.create_schema(enable_dynamic_field=collection != "plain"),
            client.prepare_index_params(),
        )
        for name, (kind, options) in fields.items():
            schema.add_field(name, kind, **options)
            if "dim" in options:
                indexes.add_index(name, "FLAT", metric_type="L2")
        if collection == "rich":
            schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
            schema.add_function(Function("terms", FunctionType.BM25, ["text"], ["terms"]))
            indexes.add_index("terms", "SPARSE_INVERTED_INDEX", metric_type="BM25")
        client.create_collection(collection, schema=schema, consistency_level="Session")
        client.create_partition(collection, "other")
        client.create_index(collection, indexes, sync=False)
        client.load_collection(collection)


class Calls:
    """Generates calls. Few shapes are in use at a time, so that they repeat with other values."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._shapes: dict[tuple[str, str], dict[str, Any]] = {}

    def next(self) -> tuple[str, str, dict[str, Any]]:
        """Return a method, a collection and the other arguments."""
        method, collection = self._random.choice((*METHODS, "insert", "search")), self._random.choice(list(FIELDS))
        if (method, collection) not in self._shapes or self._rarely(0.2):
            self._shapes[method, collection] = self._shape(method, collection)
        shape = self._shapes[method, collection]
        arguments = shape | self._values(method, collection, shape)
        if self._rarely(0.06):
            arguments[self._random.choice(list(arguments))] = self._random.choice(ODD_VALUES)
        if self._rarely(0.1):
            arguments["timeout"] = 60
        return method, "missing" if self._rarely(0.02) else collection, arguments

    def _rarely(self, rng: float) -> bool:
        return self._random.random() < rng

    def _shape(self, method: str, collection: str) -> dict[str, Any]:
        names = [*FIELDS[collection], *(["extra"] if collection != "plain" else [])]
        options: dict[str, list[Any]] = {"partition_name": ["other", None, ""]}
        if method in ("search", "query", "get"):
            options = {
                "output_fields": [self._random.sample(names, self._random.randint(0, 3)) for _ in range(4)] + [["*"]],
                "consistency_level": ["Strong", "Session", 0],
                "partition_names": [["other"], ["_default", "other"], []],
            }
        if method == "search":
            options |= {
                "limit": [1, 3, 50],
                "search_params": [{}, {"params": {"radius": 1.0}}, {"metric_type": "L2"}],
                "offset": [0, 2],
                "round_decimal": [-1, 2],
                "group_by_field": ["number"],
            }
        if method == "query":
            options |= {"limit": [1, 5], "output_fields": [*options["output_fields"], ["count(*)"]]}
        shape = {
            name: self._random.choice(values)
            for name, values in options.items()
            if self._rarely(0.7 if name == "output_fields" else 0.2)
        }
        if method == "search" and collection == "rich":
            shape["anns_field"] = self._random.choice(("vector", "vector", "half", "terms"))
        return shape

    def _values(self, method: str, collection: str, shape: dict[str, Any]) -> dict[str, Any]:
        count = self._random.choice((1, 1, 1, 2, 5, 5, 0) if self._rarely(0.3) else (1, 3))
        keys: list[Any] = self._random.sample(range(KEYS_MAX), count)
        keys = [f"k{key}" for key in keys] if collection == "rich" else keys
        if method in ("insert", "upsert"):
            form = self._random.randrange(4)
            rows = [self._row(collection, key, form) for key in keys]
            return {"data": rows[0] if count == 1 and self._rarely(0.5) else rows}
        condition = self._random.choice((f"number > {self._random.randrange(10)}", "number in [1, 2]", ""))
        condition = "number >" if self._rarely(0.03) else condition
        if method == "search":
            return {"data": self._queries(count, shape.get("anns_field", "vector")), "filter": condition}
        if method == "get" or self._rarely(0.8 if method == "delete" else 0.3):
            return {"ids": keys[0] if count == 1 and self._rarely(0.5) else keys}
        if self._rarely(0.2):
            return {"filter": "number == {n}", "filter_params": {"n": self._random.randrange(2)}}
        return {"filter": condition}

    def _vector(self, form: int) -> Any:
        values = [self._random.random() for _ in range(DIMENSION)]
        return (values, np.array(values, np.float32), np.array(values), np.repeat(np.float32(values), 2)[::2])[form]

    def _queries(self, count: int, field: str) -> Any:
        if field == "terms":
            return self._random.choices(("red fox", "größe", ""), k=count)
        form = self._random.randrange(4)
        queries = [np.float16(self._vector(0)) if field == "half" else self._vector(form) for _ in range(count)]
        return np.array(queries) if self._rarely(0.3) else queries

    def _row(self, collection: str, key: Any, form: int) -> dict[str, Any]:
        pick = self._random.choice
        values = {
            "id": key,
            "name": key,
            "vector": self._vector(form),
            "half": np.float16(self._vector(0)),
            "number": pick((int, np.int64))(self._random.randrange(10)),
            "text": pick(("red fox", "größe", "")),
            "flag": self._rarely(0.5),
            "ratio": pick((1, self._random.random())),
            "document": {"a": [1, "é"], "b": np.float32(0.5)},
            "tags": [1, 2][: pick((0, 2))],
        }
        row = {name: values[name] for name in FIELDS[collection]}
        if collection == "rich" and self._rarely(0.3):
            del row[pick(("number", "ratio"))]
        if self._rarely(0.02 if collection == "plain" else 0.3):
            row["extra"] = pick((1, "é", [1.5]))
        if self._rarely(0.05):
            row[pick(list(row))] = pick(ODD_VALUES)
        if self._rarely(0.02):
            del row[pick(list(row))]
        return row


def described(value: Any) -> Any:
    """Return all that a program can see of a result, with the types of pymilvus or Python that it has."""
    kind = next(one.__name__ for one in type(value).__mro__ if not one.__module__.startswith("elanus"))
    if kind == "Hit":
        entity = value["entity"]
        seen = (value.id, value.pk, value.distance, value.score, value.fields, value.get("none", 7), value.highlight)
        by_name = [(value[name], getattr(value, name), value.entity.get(name)) for name in entity]
        assert not isinstance(value, dict) or pickle.loads(pickle.dumps(value)).id == value.id
        return kind, described(dict(value)), described(seen), described(by_name), hasattr(value, "none")
    if isinstance(value, dict):
        return kind, [(name, described(one)) for name, one in value.items()]
    if isinstance(value, str | bytes | np.ndarray) or not hasattr(value, "__len__"):
        return kind, repr(value)
    items = [described(one) for one in value]
    extra = {name: one for name, one in getattr(value, "extra", {}).items() if name != "iterator_session_ts"}
    attributes = [described(getattr(value, name, None)) for name in ("ids", "distances", "recalls")]
    return kind, items, extra, attributes, kind == "HybridExtraList" or str(value), len(value[:1])


async def outcome(client: Any, method: str, collection: str, arguments: dict[str, Any], databases: list[str]) -> Any:
    try:
        result = getattr(client, method)(collection, **copy.deepcopy(arguments))
        return described(await result if inspect.isawaitable(result) else result)
    except (MilvusException, grpc.RpcError, TypeError, ValueError) as error:
        return type(error), getattr(error, "code", None), str(error).replace(databases[1], databases[0])


async def compare(uri: str, seed: int, call_count: int, *, is_async: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    databases = [f"{name}_{seed}_{is_async}" for name in ("ours", "theirs")]
    for database in databases:
        create_database(uri, database)
    plain = AsyncMilvusClient if is_async else MilvusClient
    ours: Any = elanus.connect_async if is_async else elanus.connect
    ours = await ours(uri, db_name=databases[0]) if is_async else ours(uri, db_name=databases[0])
    reader, writer = (plain(uri, db_name=database) for database in databases)
    inherited: Counter[str] = Counter()

    def counted(method: str, original: Any) -> Any:
        def call(self: Any, *args: Any, **kwargs: Any) -> Any:
            inherited[method] += self is ours
            return original(self, *args, **kwargs)

        return call

    for method in METHODS:
        monkeypatch.setattr(plain, method, counted(method, getattr(plain, method)))
    calls, made, failed = Calls(seed), Counter[str](), 0
    for step in range(call_count):
        method, collection, arguments = calls.next()
        run = partial(outcome, method=method, collection=collection, arguments=arguments, databases=databases)
        got = await run(ours)
        expected = await run(reader if method in ("search", "query", "get") else writer)
        assert got == expected, (step, method, collection, arguments)
        made[method] += 1
        failed += isinstance(got[0], type)
    for collection in FIELDS:
        everything = {"limit": KEYS_MAX, "output_fields": ["*"]}
        stored = [await outcome(one, "query", collection, everything, databases) for one in (reader, writer)]
        assert stored[0] == stored[1]
        assert stored[0][1], "the collection has rows"
    assert ours.is_direct
    assert all(inherited[method] < 0.8 * made[method] for method in METHODS), (inherited, made)
    assert 0 < failed < call_count / 3
    for client in (ours, reader, writer) if is_async else ():
        await client.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("seed", "call_count", "is_async"),
    [
        (1, 300, False),
        (2, 200, True),
        *(pytest.param(seed, 1200, seed == 4, marks=pytest.mark.extended) for seed in (3, 4)),
    ],
)
def test_random_calls_match_pymilvus(
    uri: str, seed: int, call_count: int, is_async: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("pymilvus.decorators"), "disabled", True)
    asyncio.run(compare(uri, seed, call_count, is_async=is_async, monkeypatch=monkeypatch))
