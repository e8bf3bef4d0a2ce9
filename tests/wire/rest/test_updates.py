"""Conditional upserts and changes at a path, over REST."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.slow


def test_updates(rest: RestClient) -> None:
    params = {"elementDataType": "Int64", "elementTypeParams": {"max_capacity": 5}}
    fields = [
        {"fieldName": "id", "dataType": "Int64", "isPrimary": True},
        {"fieldName": "v", "dataType": "FloatVector", "elementTypeParams": {"dim": 2}},
        {"fieldName": "version", "dataType": "Int8"},
        {"fieldName": "scores", "dataType": "Array", **params},
        {"fieldName": "doc", "dataType": "JSON"},
    ]
    indexes = [{"fieldName": "v", "metricType": "L2"}]
    rest.data("collections/create", collectionName="u", schema={"fields": fields}, indexParams=indexes)
    rows = [{"id": key, "v": [1, 2], "version": 5, "scores": [1, 2], "doc": {"a": [1]}} for key in (1, 2, 3)]
    rest.data("entities/insert", collectionName="u", data=rows)

    def upsert(*data: dict[str, Any], **more: Any) -> Any:
        return rest.ask("entities/upsert", collectionName="u", data=data, **more)

    condition = {"field": "version", "op": "GT", "onMissing": "Skip"}
    sent = [{"id": 9, "version": 9}, {"id": 2, "version": 6}, {"id": 1, "version": 5}]
    assert upsert(*sent, writeCondition=condition)["data"] == {"upsertCount": 1, "upsertIds": [2], "succIndex": [1]}
    assert upsert(*sent, writeCondition=condition)["data"] == {"upsertCount": 0, "upsertIds": [], "succIndex": []}

    at = [
        {"fieldName": "scores", "op": "PATH_REPLACE", "path": "[1]"},
        {"fieldName": "doc", "op": "PATH_REPLACE", "path": '["b"]'},
    ]
    assert upsert({"id": 1, "scores": [7], "doc": '{"c":1}'}, {"id": 3, "scores": [8], "doc": {"c": 1}}, fieldOps=at)[
        "data"
    ] == {"upsertCount": 2, "upsertIds": [1, 3]}
    found = rest.data("entities/query", collectionName="u", filter="id > 0", consistencyLevel="Strong")
    assert [(row["id"], row["version"], row["scores"]["Data"]["LongData"]["data"]) for row in found] == [
        (1, 5, [1, 7]),
        (2, 6, [1, 2]),
        (3, 5, [1, 8]),
    ]
    assert [json.loads(row["doc"]) for row in found] == [
        {"a": [1], "b": '{"c":1}'},
        {"a": [1]},
        {"a": [1], "b": {"c": 1}},
    ]
    for wrong, text in (
        ({"writeCondition": condition | {"op": "lt"}}, "unknown op of writeCondition"),
        ({"writeCondition": condition | {"onMissing": "no"}}, "unknown onMissing of writeCondition"),
        ({"fieldOps": [{"fieldName": "scores", "op": "POP"}]}, "unknown op of fieldOps"),
    ):
        message = upsert({"id": 1, "version": 9, "scores": [1]}, **wrong)
        assert message["code"] == 1100 and text in message["message"], message
