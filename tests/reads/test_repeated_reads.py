"""A read equals a first one, whatever reads of its shape came before: for each kind of read, vector type and client."""

from __future__ import annotations

import base64
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
import pytest
from pymilvus import AnnSearchRequest, DataType, Function, FunctionType, MilvusClient, RRFRanker
from pymilvus.client.embedding_list import EmbeddingList

import elanus
from tests.support.servers import LocalServer
from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.extended

DIMENSION, ROW_COUNT, REPEATS = 16, 60, 4
DENSE = {
    "float": (DataType.FLOAT_VECTOR, np.float32),
    "float16": (DataType.FLOAT16_VECTOR, np.float16),
    "bfloat16": (DataType.BFLOAT16_VECTOR, ml_dtypes.bfloat16),
    "int8": (DataType.INT8_VECTOR, np.int8),
    "binary": (DataType.BINARY_VECTOR, np.uint8),
}
WORDS = ("alpha", "bravo", "delta", "hotel", "india", "oscar", "romeo", "tango", "eagle", "raven")
KINDS = [*DENSE, "sparse", "text", *(f"{form} {name}" for form in ("list", "element") for name in DENSE)]


class Served(NamedTuple):
    server: LocalServer
    switch: Path


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    directory: Path = tmp_path_factory.mktemp("repeated")
    prefix = sys.executable, "-m", "tests.reads.forgetful_server", str(directory / "switch")
    server = LocalServer(directory / "data", "--processes", "1", prefix=prefix).wait_ready()
    yield Served(server, directory / "switch")
    server.kill()


class Searched:
    """A collection with one kind of vector field, and random values for it."""

    def __init__(self, kind: str, seed: int) -> None:
        self.name = f"{kind.replace(' ', '_')}_{seed}"
        self.form, _, self.type = kind.rpartition(" ")
        self.field = "parts[vector]" if self.form else "vector"
        self.rng = np.random.default_rng(seed)

    def draw_vector(self) -> Any:
        if self.type == "text":
            return " ".join(WORDS[word] for word in self.rng.integers(10, size=3))
        if self.type == "sparse":
            return {int(index): float(self.rng.integers(1, 9)) for index in self.rng.choice(10, 3, replace=False)}
        width = DIMENSION // 8 if self.type == "binary" else DIMENSION
        return self.rng.integers(0, 100, width).astype(DENSE[self.type][1])

    def draw_query(self) -> Any:
        return [self.draw_vector() for _ in range(2)] if self.form == "list" else self.draw_vector()

    def for_sdk(self, query: Any) -> Any:
        if isinstance(query, list):
            return EmbeddingList(query, dtype=DENSE[self.type][0])
        return query.tobytes() if self.type == "binary" else query

    def for_rest(self, query: Any) -> Any:
        if isinstance(query, list):
            return list(map(self.for_rest, query))
        if self.type == "binary":
            return base64.b64encode(query.tobytes()).decode()
        return query.astype(int).tolist() if self.type in DENSE else query

    def create(self, client: MilvusClient, rest: RestClient) -> None:
        schema, indexes = client.create_schema(enable_dynamic_field=True), client.prepare_index_params()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("n", DataType.INT64)
        metric = {"binary": "HAMMING", "sparse": "IP", "text": "BM25"}.get(self.type, "L2")
        if self.form:
            part = client.create_struct_field_schema()
            part.add_field("vector", DENSE[self.type][0], dim=DIMENSION)
            schema.add_field("parts", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=part, max_capacity=2)
        elif self.type in DENSE:
            schema.add_field("vector", DENSE[self.type][0], dim=DIMENSION)
        else:
            schema.add_field("vector", DataType.SPARSE_FLOAT_VECTOR)
        if self.type == "text":
            schema.add_field("text", DataType.VARCHAR, max_length=99, enable_analyzer=True)
            schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["vector"]))
        indexes.add_index(self.field, metric_type=f"MAX_SIM_{metric}" if self.form == "list" else metric)
        client.create_collection(self.name, schema=schema, index_params=indexes, consistency_level="Strong")
        rows = [{"id": key, "n": key % 9, "tag": key % 5} | self._draw_value() for key in range(ROW_COUNT)]
        rest.data("entities/insert", collectionName=self.name, data=rows[::2])
        client.flush(self.name)
        rest.data("entities/insert", collectionName=self.name, data=rows[1::2])

    def _draw_value(self) -> dict[str, Any]:
        if self.form:
            return {"parts": [{"vector": self.for_rest(self.draw_vector())} for _ in range(2)]}
        return {"text" if self.type == "text" else "vector": self.for_rest(self.draw_vector())}


class Read(NamedTuple):
    """One read with its arguments: a function of an SDK's client, and a REST route with its body."""

    by_sdk: Callable[[MilvusClient], Any]
    route: str
    body: dict[str, Any]


def draw_reads(searched: Searched) -> dict[str, Read]:
    """Return a read of each kind. Only the arguments differ from call to call, and never their lengths."""
    name, field, rng = searched.name, searched.field, searched.rng
    queries = [searched.draw_query() for _ in range(2)]
    sdk, rest = list(map(searched.for_sdk, queries)), list(map(searched.for_rest, queries))
    number, keys = int(rng.integers(9)), rng.choice(np.arange(10, ROW_COUNT), 2, replace=False).tolist()
    text = f"n != {number}"

    def search(count: int, body: dict[str, Any], **options: Any) -> Read:
        def by_sdk(client: MilvusClient) -> Any:
            return client.search(name, sdk[:count], anns_field=field, limit=5, output_fields=["n", "tag"], **options)

        shared = {"data": rest[:count], "annsField": field, "limit": 5, "outputFields": ["n", "tag"]}
        return Read(by_sdk, "entities/search", shared | body)

    def query(body: dict[str, Any], **options: Any) -> Read:
        return Read(lambda client: client.query(name, text, **options), "entities/query", {"filter": text} | body)

    def by_hybrid(client: MilvusClient) -> Any:
        return client.hybrid_search(name, [AnnSearchRequest([one], field, {}, 5, text) for one in sdk], RRFRanker(), 5)

    searches = [{"data": [one], "annsField": field, "limit": 5, "filter": text} for one in rest]
    values = {"v": number}
    reads = {
        "one query": search(1, {}),
        "two queries": search(2, {}),
        "filter": search(1, {"filter": text}, filter=text),
        "template": search(1, {"filter": "n > {v}", "exprParams": values}, filter="n > {v}", filter_params=values),
        "order": search(1, {"orderByFields": ["n:desc"]}, order_by_fields=[{"field": "n", "order": "desc"}]),
        "hybrid": Read(by_hybrid, "entities/hybrid_search", {"search": searches, "rerank": {"strategy": "rrf"}}),
        "get": Read(lambda client: client.get(name, keys, ["n"]), "entities/get", {"id": keys, "outputFields": ["n"]}),
        "rows": query({"outputFields": ["n"], "limit": 9}, output_fields=["n"], limit=9),
        "count": query({"outputFields": ["count(*)"]}, output_fields=["count(*)"]),
        "sum": query({"outputFields": ["sum(n)"]}, output_fields=["sum(n)"]),
    }
    if searched.form or searched.type == "binary":
        return reads

    def by_ids(client: MilvusClient) -> Any:
        return client.search(name, ids=keys, anns_field=field, limit=5)

    def by_iterator(client: MilvusClient) -> Any:
        return [client.search_iterator(name, sdk[:1], 4, text, anns_field=field).next()]

    if searched.type == "text":
        typed, params, outputs = [f"x{queries[0]}x"], {"correct_typos": True}, ["n", "$query"]

        def by_correction(client: MilvusClient) -> Any:
            return client.search(name, typed, text, 5, outputs, params)

        body = {"data": typed, "filter": text, "limit": 5, "outputFields": outputs, "searchParams": params}
        reads["typos"] = Read(by_correction, "entities/search", body)
    ranged = {"params": {"radius": 0.1 if searched.type in ("sparse", "text") else 25_000}}
    return reads | {
        "groups": search(1, {"groupingField": "n"}, group_by_field="n"),
        "range": search(1, {"searchParams": ranged}, search_params=ranged),
        "ids": Read(by_ids, "entities/search", {"ids": keys, "annsField": field, "limit": 5}),
        "iterator": search(1, {"offset": 2})._replace(by_sdk=by_iterator),
    }


def as_values(answer: Any) -> Any:
    """Return a client's answer as lists and dicts."""
    if hasattr(answer, "keys"):
        return {name: as_values(answer[name]) for name in answer.keys()}  # noqa: SIM118 - a hit is no dict
    if isinstance(answer, str | int | float | None):
        return answer
    return [as_values(one) for one in answer]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 5))])
@pytest.mark.parametrize("kind", KINDS)
def test_a_repeated_read_equals_one_without_caches(served: Served, kind: str, seed: int) -> None:
    searched, rest, uri = Searched(kind, seed), RestClient(served.server.address), served.server.uri
    rounds = [draw_reads(searched) for _ in range(REPEATS)]
    reads = [(name, drawn[name]) for name in rounds[0] for drawn in rounds]

    def by_rest(read: Read) -> Any:
        return rest.data(read.route, collectionName=searched.name, **read.body)

    with closing(MilvusClient(uri)) as plain, closing(elanus.connect(uri)) as fast:
        searched.create(plain, rest)
        served.switch.unlink(missing_ok=True)
        by_sdks = [[as_values(read.by_sdk(client)) for _, read in reads] for client in (plain, fast)]
        through_rest = [by_rest(read) for _, read in reads]
        served.switch.touch()
        for position, (name, read) in enumerate(reads):
            first = as_values(read.by_sdk(plain))
            assert [answers[position] for answers in by_sdks] == [first, first], name
            assert through_rest[position] == by_rest(read), name
        assert len({str(answer) for answer in by_sdks[0][:REPEATS]}) > 1
        plain.drop_collection(searched.name)
