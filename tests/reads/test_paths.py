"""Dynamic keys and JSON paths in groups, aggregates, facets and decays."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import duckdb
import pymilvus
import pytest
import urllib3
from pymilvus import DataType, MilvusClient, MilvusException

from tests.reads.test_hybrid import reranker

DEPLOYMENTS = ["standalone", pytest.param("cluster", marks=pytest.mark.extended)]
pytestmark = [pytest.mark.slow, pytest.mark.parametrize("uri", DEPLOYMENTS, indirect=True)]

IS_PYMILVUS_3 = not pymilvus.__version__.startswith("2.")
needs_pymilvus_3 = pytest.mark.skipif(not IS_PYMILVUS_3, reason="pymilvus 2.6 cannot send this")

ORDERED = [
    False,
    True,
    -1e300,
    -(2**63),
    -2.5,
    0,
    1,
    2**53,
    2**53 + 1,
    2**63 - 1,
    1e19,
    "",
    "1",
    'a"\n',
    "true",
    "é",
]
FUNCTIONS = ("count", "sum", "avg", "min", "max")


def build_row(key: int) -> dict[str, Any]:
    """The fields `file` and `number` repeat the keys `source` and `day`."""
    draw = random.Random(key)
    source, day = draw.choice(["a.pdf", "b.pdf", "c.pdf", None]), draw.choice([None, *range(-9, 30)])
    price = draw.choice([draw.randrange(-50, 50), draw.randrange(-200, 200) / 4, "7", True, None, [1], {"a": 1}])
    mixed = [*ORDERED, 1.0, -0.0, None, [1], {"a": 1}][key % (len(ORDERED) + 5)]
    keys = {"source": source, "day": day, "price": price, "mixed": mixed, "file-name": source}
    about = None if key % 13 == 0 else {"a,b": [key % 3], "price": price}
    fields = {"id": key, "vector": [key + 1, 0], "file": source, "number": day, "about": about}
    return fields | {name: value for name, value in keys.items() if value is not None or key % 2}


ROWS = [build_row(key) for key in range(420)]


@pytest.fixture(scope="module")
def client(uri: str) -> Iterator[MilvusClient]:
    with closing(MilvusClient(uri)) as client:
        schema = client.create_schema(enable_dynamic_field=True)
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
        schema.add_field("file", DataType.VARCHAR, max_length=8, nullable=True)
        schema.add_field("number", DataType.INT64, nullable=True)
        schema.add_field("about", DataType.JSON, nullable=True)
        index = client.prepare_index_params("vector", index_type="FLAT", metric_type="IP")
        client.create_collection("c", schema=schema, index_params=index, num_shards=3, consistency_level="Strong")
        client.insert("c", [*ROWS[:250], build_row(999)])
        client.flush("c")
        client.insert("c", ROWS[250:])
        client.delete("c", [999])
        yield client


def aggregate(client: MilvusClient, groups: list[str], aggregates: list[str], filter: str = "", **options: Any) -> Any:
    if groups and not IS_PYMILVUS_3:
        pytest.skip("pymilvus 2.6 cannot send groups")
    names = [*groups, *aggregates]
    rows = client.query("c", filter, names, group_by_fields=groups, **options)
    return [tuple(row[name] for name in names) for row in rows]


def post(uri: str, route: str, **body: Any) -> Any:
    url, headers = f"{uri}/v2/vectordb/entities/{route}", {"Accept-Type-Allow-Int64": "true"}
    response = urllib3.request("POST", url, json={"collectionName": "c", **body}, headers=headers, timeout=60).json()
    assert response["code"] == 0, response
    return response["data"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("groups", [[], ["source"], ['about["a,b"][0]', "file-name"], ["file", "about['a,b'][0]"]])
def test_aggregates_agree_with_duckdb(client: MilvusClient, uri: str, groups: list[str]) -> None:
    keys = ["(doc->>'/about/a,b/0')::BIGINT" if "[" in name else f"doc->>'/{name}'" for name in groups]
    names, columns = ["count(*)"], ["count(*)"]
    for name, pointer in {
        "day": "/day",
        '$meta["price"]': "/price",
        'about["price"]': "/about/price",
        "no": "/no",
    }.items():
        value = f"(doc->>'{pointer}')"
        number = f"CASE WHEN json_type(doc, '{pointer}') IN ('BIGINT', 'UBIGINT', 'DOUBLE') THEN {value}::DOUBLE END"
        names += [f"{function}({name})" for function in FUNCTIONS]
        columns += [f"{function}({value if function == 'count' else number})" for function in FUNCTIONS]
    with duckdb.connect() as database:
        database.execute("CREATE TABLE c AS SELECT unnest(?::JSON::JSON[]) AS doc", [json.dumps(ROWS)])
        for least in (0, 30, 1000):
            sql = f"SELECT {', '.join(keys + columns)} FROM c WHERE (doc->>'id')::INT >= {least}"
            expected = database.sql(f"{sql} GROUP BY ALL ORDER BY ALL").fetchall()
            assert aggregate(client, groups, names, f"id >= {least}") == expected
            rows = post(uri, "query", filter=f"id >= {least}", groupByFields=groups, outputFields=groups + names)
            assert [tuple(row.values()) for row in rows] == expected


def test_groups_of_mixed_types_keep_their_types_and_sort_like_rows(client: MilvusClient) -> None:
    expected = [*((value, 40 if repr(value) in ("0", "1") else 20) for value in ORDERED), (None, 60)]
    assert repr(aggregate(client, ["mixed"], ["count(*)"])) == repr(expected)
    page = aggregate(client, ["mixed"], ["count(*)"], order_by=["mixed:desc"], limit=9, offset=2)
    assert page == expected[::-1][2:11]
    rows = client.query("c", f"id < {len(ORDERED)}", ["mixed"], order_by=["mixed"], limit=99)
    assert [row["mixed"] for row in rows] == ORDERED


def test_extremes_prefer_numbers_and_integer_sums_are_exact(client: MilvusClient) -> None:
    names = ["min(mixed)", "max(mixed)", "sum(mixed)"]
    assert aggregate(client, [], names, "id in [0, 7, 8, 15]") == [(2**53, 2**53 + 1, 2**54 + 1)]
    assert aggregate(client, [], names, "id in [1, 12, 15, 19]") == [(True, "é", None)]
    with pytest.raises(MilvusException, match="sum overflows"):
        aggregate(client, [], names, "id in [8, 9]")


def test_bad_names_are_refused(client: MilvusClient) -> None:
    for name in ('file["a"]', "about[", "day + 1", "about", "$meta", "1"):
        with pytest.raises(MilvusException, match=r"does not exist|is not supported"):
            aggregate(client, [], [f"sum({name})"])
    with pytest.raises(MilvusException, match="64 keys and paths"):
        aggregate(client, [], [f"sum(key{number})" for number in range(65)])
    client.create_collection("static", dimension=2, enable_dynamic_field=False)
    with pytest.raises(MilvusException, match="aggregate field 'day' does not exist"):
        client.query("static", "", ["sum(day)"])
    with pytest.raises(MilvusException, match=r"field count\(\*\*\) not exist"):
        client.query("static", "id > 0", ["count(**)"])


@pytest.mark.parametrize("filter", ["", "id < 0"])
@pytest.mark.parametrize("order", ["_key", "sum", "min"])
def test_facets_of_keys_equal_those_of_fields(client: MilvusClient, uri: str, filter: str, order: str) -> None:
    def search(text: str, number: str, *, is_nested: bool) -> Any:
        level = {
            "fields": [text],
            "size": 4,
            "metrics": {function: {"op": function, "fieldName": number} for function in FUNCTIONS},
            "order": [{"key": order, "direction": "desc"}],
            "topHits": {"size": 3, "sort": [{"fieldName": number, "direction": "asc"}]},
            "subAggregation": {"fields": [number], "size": 5} if is_nested else None,
        }
        buckets = post(uri, "search", data=[[1, 0], [-1, 0]], filter=filter, searchAggregation=level)
        return json.loads(json.dumps(buckets), object_hook=lambda members: members.get("value", members))

    for is_nested in (False, True):
        assert search('$meta["source"]', "day", is_nested=is_nested) == search("file", "number", is_nested=is_nested)


@needs_pymilvus_3
def test_buckets_of_mixed_types_reach_pymilvus(client: MilvusClient) -> None:
    from pymilvus import SearchAggregation

    facets = SearchAggregation(["mixed"], 30, metrics={"top": {"max": "mixed"}}, order=[{"_key": "asc"}])
    (buckets,) = client.search("c", [[1, 0]], "id < 21", search_aggregation=facets).agg_buckets
    expected = [*ORDERED, None]
    assert repr([bucket.metrics["top"] for bucket in buckets]) == repr(expected)
    texts = {-1e300: "-1e300", -2.5: "-2.5", 1e19: "1e19"}
    assert [bucket.key[0]["value"] for bucket in buckets] == [texts.get(value, value) for value in expected]
    assert not any(client.search("c", [[1, 0]], "id < 0", search_aggregation=facets).agg_buckets)


@needs_pymilvus_3
def test_a_search_groups_by_several_keys(client: MilvusClient) -> None:
    by_keys, by_fields = (
        client.search("c", [[1, 0]], limit=20, group_by_fields=names, group_size=2, strict_group_size=True)[0].ids
        for names in (["source", "day"], ["file", "number"])
    )
    assert by_keys == by_fields


@pytest.mark.parametrize("name", ["price", 'about["price"]'])
@needs_pymilvus_3
def test_a_decay_uses_only_numbers(client: MilvusClient, name: str) -> None:
    from pymilvus import FunctionChain, FunctionChainStage
    from pymilvus.function_chain import col, fn

    prices = [(row if name == "price" else row["about"] or {}).get("price") for row in ROWS]
    factors = {key: 0.5 ** (abs(price) / 20) if type(price) in (int, float) else 0 for key, price in enumerate(prices)}
    decay = {"function": "exp", "origin": 0, "scale": 20}
    (hits,) = client.search("c", [[1, 0]], limit=500, ranker=reranker("decay", [name], **decay))
    scores = {key: (key + 1) * factor for key, factor in factors.items()}
    assert dict(zip(hits.ids, hits.distances, strict=True)) == pytest.approx(scores)
    for stage in (FunctionChainStage.L0_RERANK, FunctionChainStage.L2_RERANK):
        chain = FunctionChain(stage).map("$score", fn.decay(col(name), **decay))
        (hits,) = client.search("c", [[1, 0]], limit=500, function_chains=chain)
        assert dict(zip(hits.ids, hits.distances, strict=True)) == pytest.approx(factors)
