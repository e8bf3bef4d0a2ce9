"""ORDER BY, GROUP BY and element-level queries through a server, in the request format of pymilvus 3.

The requests are built here because the installed pymilvus may be too old to send these parameters.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from google.protobuf.unknown_fields import UnknownFieldSet
from pymilvus import DataType, Function, FunctionType, MilvusClient
from pymilvus.client.prepare import Prepare
from pymilvus.exceptions import MilvusException
from pymilvus.grpc_gen import common_pb2, schema_pb2

from tests.reads.reference import Row, Rows, Vector, ranked, score

pytestmark = pytest.mark.slow
QUERIES: list[Vector] = [[0.3, -0.2, 0.9, 0.1], [-1.0, 0.4, 0.2, 0.7]]


class Answer:
    """Columns by name, and each row's element offsets."""

    def __init__(self, reply: Any) -> None:
        if reply.status.code:
            raise MilvusException(reply.status.code, reply.status.reason)
        self.names = [field.field_name for field in reply.fields_data]
        self.columns = {field.field_name: _cells(field) for field in reply.fields_data}
        self.elements = [
            list(schema_pb2.IDs.FromString(field.data).int_id.data)
            for field in UnknownFieldSet(reply)
            if field.field_number == 7
        ] or [list(one.indices.data) for one in getattr(reply, "element_indices", ())]

    @property
    def rows(self) -> list[tuple[Any, ...]]:
        return list(zip(*self.columns.values(), strict=True))


def _cells(field: Any) -> list[Any]:
    if field.WhichOneof("field") != "scalars":
        return [None]
    data = getattr(field.scalars, field.scalars.WhichOneof("data") or "long_data").data
    return [cell if not field.valid_data or field.valid_data[position] else None for position, cell in enumerate(data)]


def ask(client: MilvusClient, collection: str, filter_: str, outputs: list[str], **params: Any) -> Answer:
    """Run a query with these `query_params`."""
    request = Prepare.query_request(collection, filter_, outputs, [], use_default_consistency=True)
    for key, value in params.items():
        request.query_params.append(common_pb2.KeyValuePair(key=key, value=str(value)))
    return Answer(client._get_connection()._stub.Query(request))


# --- order ----------------------------------------------------------------------------------------------------------
def test_ordered_pages_are_slices_of_one_sort(client: MilvusClient, rows: Rows) -> None:
    expected = [
        row.key
        for row in sorted(rows, key=lambda row: (row.group is not None, -(row.group or 0), row.name, row.key))
        if row.number >= 0
    ]
    found: list[int] = []
    for offset in range(0, len(expected) + 40, 40):
        page = ask(client, "c", "number >= 0", ["name"], limit=40, offset=offset, order_by_fields="group:desc,name")
        assert page.names == ["name", "id"]
        found += page.columns["id"]
    assert found == expected


def test_nulls_first_and_last(client: MilvusClient, rows: Rows) -> None:
    def first(order: str) -> Any:
        return ask(client, "c", "", ["group"], limit=1, order_by_fields=order).columns["group"][0]

    assert first("group") == 0
    assert first("group:asc:nulls_first") is None
    assert first("group:desc") is None
    assert first("group:desc:nulls_last") == 6


@pytest.mark.parametrize(
    ("outputs", "params", "text"),
    [
        (["name"], {"order_by_fields": "name"}, "ORDER BY requires explicit limit"),
        (
            ["name"],
            {"order_by_fields": "name", "limit": 1, "iterator": True},
            "ORDER BY with iterator is not supported",
        ),
        (["name"], {"order_by_fields": "x y", "limit": 1}, "order_by field 'x y' does not exist in collection schema"),
        (
            ["name"],
            {"order_by_fields": "json", "limit": 1},
            "field 'json' has type JSON which is not sortable",
        ),
        (["name"], {"order_by_fields": "l2", "limit": 1}, "has type FloatVector which is not sortable"),
        (["name"], {"order_by_fields": "name:up", "limit": 1}, "invalid order direction 'up' for field 'name'"),
        (
            ["group", "sum(number)"],
            {"order_by_fields": "sum(number)", "group_by_fields": "group"},
            "ORDER BY on aggregate expression 'sum(number)' is not yet supported",
        ),
        (["group"], {"order_by_fields": "name", "group_by_fields": "group"}, "must be one of the group by fields"),
        (["name"], {"group_by_fields": "group"}, "output field 'name' must be a group by field or an aggregate"),
        (["json"], {"group_by_fields": "json"}, "group by field 'json' has unsupported data type JSON"),
        (["sum(name)"], {}, "aggregate sum is not supported on field 'name' of type VarChar"),
        (["sum(*)"], {}, "aggregate sum(*) is not supported"),
        (["count(distinct name)"], {}, "aggregate field 'distinct name' does not exist in collection schema"),
        (["count(*)", "name"], {}, "count(*) must be the only output field"),
        (["count(*)"], {"limit": 3}, "count entities with pagination is not allowed"),
    ],
)
def test_invalid_queries_are_rejected(
    client: MilvusClient, rows: Rows, outputs: list[str], params: dict[str, Any], text: str
) -> None:
    with pytest.raises(MilvusException, match=text.replace("(", r"\(").replace(")", r"\)").replace("*", r"\*")):
        ask(client, "c", "", outputs, **params)


# --- order of hits --------------------------------------------------------------------------------------------------
ORDERS: dict[str, Callable[[Row], Any]] = {
    "number:desc": lambda row: -row.number,
    "group:asc,number": lambda row: (row.group is None, row.group or 0, row.number),
    "group:asc:nulls_first,name:desc": lambda row: (row.group is not None, row.group or 0, -int(row.name[1:])),
    'json["k"]:asc': lambda row: (isinstance(row.json["k"], str), row.json["k"]),
    "kind:descending": lambda row: -row.kind,
    "absent,number": lambda row: row.number,
}


@pytest.mark.parametrize("order", list(ORDERS))
def test_hits_are_ordered(client: MilvusClient, rows: Rows, order: str) -> None:
    """The nearest hits are reordered, with distance breaking ties, and the page is sliced from them."""
    by_key = {row.key: row for row in rows}
    for limit, offset in ((30, 0), (7, 5)):
        found = client.search("c", QUERIES, anns_field="l2", limit=limit, offset=offset, order_by_fields=order)
        for hits, query in zip(found, QUERIES, strict=True):
            nearest = [row for row, _ in ranked(rows, query, "l2")[: limit + offset]]
            expected = sorted(nearest, key=ORDERS[order])[offset:]
            assert [hit["id"] for hit in hits] == [row.key for row in expected]
            assert all(hit["entity"] == {} for hit in hits)
            scores = [score(query, by_key[hit["id"]].vectors["l2"] or [], "l2") for hit in hits]
            assert [hit["distance"] for hit in hits] == pytest.approx(scores, rel=1e-4)


def test_groups_are_ordered_by_their_best_hits(client: MilvusClient, rows: Rows) -> None:
    more = {"group_by_field": "name", "group_size": 3, "strict_group_size": True}
    plain = client.search("c", QUERIES, anns_field="l2", limit=4, output_fields=["name", "number"], **more)
    turned = client.search(
        "c", QUERIES, anns_field="l2", limit=4, output_fields=["name", "number"], order_by_fields="number:desc", **more
    )
    for before, after in zip(plain, turned, strict=True):
        groups = [[dict(hit) for hit in before[at : at + 3]] for at in range(0, 12, 3)]
        groups.sort(key=lambda group: -group[0]["entity"]["number"])
        assert [dict(hit) for hit in after] == [hit for group in groups for hit in group]


def test_groups_of_several_fields(client: MilvusClient, rows: Rows) -> None:
    params = {"params": {"group_by_fields": "name,group"}}
    found = client.search("c", QUERIES, anns_field="l2", limit=40, search_params=params)
    for hits, query in zip(found, QUERIES, strict=True):
        best: dict[Any, int] = {}
        for row, _ in ranked(rows, query, "l2"):
            best.setdefault((row.name, row.group), row.key)
        assert [hit["id"] for hit in hits] == list(best.values())[:40]


def test_options_incompatible_with_order_by_are_rejected(client: MilvusClient, rows: Rows) -> None:
    def refused(text: str, **params: Any) -> None:
        with pytest.raises(MilvusException, match=text):
            client.search("c", QUERIES, anns_field="l2", limit=3, **params)

    refused("order_by field 'json' has unsortable type JSON", order_by_fields="json")
    refused("invalid order direction 'up' for field 'number'", order_by_fields="number:up")
    decay = Function(
        name="f", function_type=FunctionType.RERANK, input_field_names=["number"],
        params={"reranker": "decay", "function": "exp", "origin": 0, "scale": 1},
    )  # fmt: skip
    refused("order_by and function rerank cannot be used together", order_by_fields="number", ranker=decay)
    refused("order_by is not supported when using search iterator", order_by_fields="number", iterator=True)


# --- groups ---------------------------------------------------------------------------------------------------------
def test_groups_and_their_aggregates(client: MilvusClient, rows: Rows) -> None:
    outputs = ["group", "count(*)", "sum(number)", "AVG(number)", "min(name)", "max(number)", "count(group)"]
    response = ask(client, "c", "number > -40", outputs, group_by_fields="group,name")
    assert response.names == outputs
    groups: dict[tuple[int | None, str], list[Any]] = {}
    for row in rows:
        if row.number > -40:
            groups.setdefault((row.group, row.name), []).append(row)
    expected = [
        (
            group,
            len(own),
            sum(row.number for row in own),
            pytest.approx(sum(row.number for row in own) / len(own)),
            name,
            max(row.number for row in own),
            0 if group is None else len(own),
        )
        for (group, name), own in sorted(groups.items(), key=lambda item: (item[0][0] is None, item[0]))
    ]
    assert response.rows == expected
    page = ask(client, "c", "number > -40", outputs, group_by_fields="group,name", limit=5, offset=3)
    assert page.rows == expected[3:8]
    turned = ask(
        client,
        "c",
        "number > -40",
        outputs,
        group_by_fields="group,name",
        order_by_fields="group:desc:nulls_last,name:desc",
    )
    assert turned.rows[: len(expected) - 5] == [row for row in expected if row[0] is not None][::-1]


def test_aggregates_of_all_rows(client: MilvusClient, rows: Rows) -> None:
    response = ask(client, "c", "", ["count(*)", "sum(group)", "count(group)", "min(id)"])
    groups = [row.group for row in rows if row.group is not None]
    assert response.rows == [(len(rows), sum(groups), len(groups), min(row.key for row in rows))]
    nothing = ask(client, "c", "number > 1000", ["count(*)", "sum(number)"])
    assert nothing.rows == [(0, None)]
    assert ask(client, "c", "number > 1000", ["group"], group_by_fields="group").rows == []


# --- elements of struct arrays --------------------------------------------------------------------------------------
ELEMENT_ROWS = 40


def elements_of(key: int) -> list[dict[str, Any]]:
    return [
        {"a": (key * 3 + position) % 7, "b": f"w{position % 2}", "v": [float(position), 1.0]}
        for position in range(key % 5)
    ]


@pytest.fixture(scope="module")
def structs(client: MilvusClient) -> str:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("x", DataType.FLOAT_VECTOR, dim=2)
    part = client.create_struct_field_schema()
    part.add_field("a", DataType.INT64)
    part.add_field("b", DataType.VARCHAR, max_length=10)
    part.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("st", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=part, max_capacity=10)
    index = client.prepare_index_params()
    index.add_index("x", index_type="FLAT", metric_type="L2")
    index.add_index("st[v]", index_type="HNSW", metric_type="MAX_SIM_COSINE")
    client.create_collection("structs", schema=schema, index_params=index, num_shards=2, consistency_level="Strong")
    sent = [{"id": key, "x": [0.0, float(key)], "st": elements_of(key)} for key in range(ELEMENT_ROWS)]
    client.insert("structs", sent[: ELEMENT_ROWS // 2])
    client.flush("structs")
    client.insert("structs", sent[ELEMENT_ROWS // 2 :])
    return "structs"


def plain_elements(low: int) -> list[tuple[int, int]]:
    """Return the key and offset of the elements with `a` > `low` and `b` == 'w1'."""
    return [
        (key, position)
        for key in range(ELEMENT_ROWS)
        for position, element in enumerate(elements_of(key))
        if element["a"] > low and element["b"] == "w1"
    ]


def pairs(answer: Answer) -> list[tuple[int, int]]:
    assert len(answer.elements) == len(answer.columns["id"])
    return [(key, position) for key, own in zip(answer.columns["id"], answer.elements, strict=True) for position in own]


def test_elements_are_found_counted_and_paged(client: MilvusClient, structs: str) -> None:
    text = "id >= 0 and element_filter(st, $[a] > 2 and $[b] == 'w1')"
    expected = plain_elements(2)
    assert pairs(ask(client, structs, text, ["id"])) == expected
    assert ask(client, structs, text, ["count(*)"]).rows == [(len(expected),)]
    for offset in range(0, len(expected) + 3, 3):
        assert pairs(ask(client, structs, text, ["id"], limit=3, offset=offset)) == expected[offset : offset + 3]


def test_iterator_resumes_within_a_row(client: MilvusClient, structs: str) -> None:
    text = "element_filter(st, $[a] > 0)"
    expected = [
        (key, position) for key in range(ELEMENT_ROWS) for position, one in enumerate(elements_of(key)) if one["a"] > 0
    ]
    found: list[tuple[int, int]] = []
    while True:
        cursor = {}
        filter_ = text
        if found:
            cursor = {"query_iter_last_pk": found[-1][0], "query_iter_last_element_offset": found[-1][1]}
            filter_ = f"id >= {found[-1][0]} and ({text})"
        page = ask(client, structs, filter_, ["id"], limit=3, iterator=True, **cursor)
        if not page.columns["id"]:
            break
        found += pairs(page)
    assert found == expected


def test_rows_are_matched_by_their_elements(client: MilvusClient, structs: str) -> None:
    def keys(text: str) -> list[int]:
        return [row["id"] for row in client.query(structs, text, output_fields=["id"])]

    def counts(low: int) -> list[int]:
        return [sum(one["a"] > low for one in elements_of(key)) for key in range(ELEMENT_ROWS)]

    assert keys("match_any(st, $[a] > 4)") == [key for key, count in enumerate(counts(4)) if count]
    assert keys("match_all(st, $[a] > 1)") == [k for k, count in enumerate(counts(1)) if count == len(elements_of(k))]
    assert keys("match_least(st, $[a] > 1, threshold=2)") == [k for k, count in enumerate(counts(1)) if count >= 2]
    assert keys("match_most(st, $[a] > 1, threshold=1)") == [k for k, count in enumerate(counts(1)) if count <= 1]
    assert keys("MATCH_EXACT(st, $[a] > 1, threshold=2)") == [k for k, count in enumerate(counts(1)) if count == 2]
    assert keys("array_length(st) == 3") == [key for key in range(ELEMENT_ROWS) if key % 5 == 3]


def test_options_incompatible_with_element_filter_are_rejected(client: MilvusClient, structs: str) -> None:
    with pytest.raises(MilvusException, match="needs a search of one of its vectors element by element, got: x by L2"):
        client.search(structs, [[0.0, 1.0]], "element_filter(st, $[a] > 2)", limit=3, anns_field="x")
    text = "element_filter(st, $[a] > 2)"
    with pytest.raises(MilvusException, match="order_by_fields with element_filter"):
        ask(client, structs, text, ["id"], order_by_fields="id", limit=3)
    with pytest.raises(MilvusException, match="aggregates with element_filter"):
        ask(client, structs, text, ["max(id)"])
