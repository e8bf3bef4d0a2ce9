"""REST accepts what Milvus's Go decoder accepts, and answers with the codes and ids that clients rely on."""

from __future__ import annotations

import json
from typing import Any

import pytest

from elanus.wire.rest import bodies
from elanus.wire.rest.caller import BadFormatError, MissingError
from elanus.wire.rest.parse_body import body_of
from tests.wire.rest.rest_client import RestClient


@pytest.mark.parametrize("body", [b"null", b" null\n", b"{}\n{}", b"{} trailing", b'{"dbName": null}'])
def test_a_body_without_arguments(body: bytes) -> None:
    assert body_of(bodies.Body, body) == bodies.Body()


def test_a_null_body_still_lacks_required_members() -> None:
    with pytest.raises(MissingError):
        body_of(bodies.CollectionBody, b"null")


def test_nulls_among_options_are_dropped_and_those_in_rows_are_kept() -> None:
    query = body_of(bodies.QueryBody, b'{"collectionName": "c", "outputFields": ["a", null]}')
    assert query.output_fields == ["a"]
    insert = body_of(
        bodies.InsertBody, b'{"CollectionName": "c", "data": [{"a": null, "b": "\\ud83d", "n": 9007199254740993}]}'
    )
    assert insert.data == [{"a": None, "b": "\ufffd", "n": 2**53 + 1}]


@pytest.mark.parametrize("body", [b"[]", b"{", b"nul", b'{"dbName": "\xe9"}', b'{"x": NaN}'])
def test_body_that_is_not_a_json_object_is_rejected(body: bytes) -> None:
    with pytest.raises(BadFormatError):
        body_of(bodies.Body, body)


@pytest.fixture(scope="module")
def named(address: str) -> dict[str, str]:
    fields = [
        {"fieldName": "id", "dataType": "Int64", "isPrimary": True},
        {"fieldName": "n", "dataType": "Int8"},
        {"fieldName": "v", "dataType": "FloatVector", "elementTypeParams": {"dim": 2}},
    ]
    RestClient(address).data("collections/create", collectionName="habits", schema={"fields": fields})
    return {"collectionName": "habits"}


@pytest.mark.slow
@pytest.mark.parametrize("call", ["entities/insert", "entities/upsert"])
def test_a_row_that_does_not_fit_is_1804(rest: RestClient, named: dict[str, str], call: str) -> None:
    good = {"id": 1, "n": 1, "v": [1, 2]}
    bad: list[dict[str, Any]] = [{"n": None}, {"id": None}, {"v": None}, {"n": 999}, {"v": [1, 2, 3]}, {"other": 1}]
    for row in (*(good | change for change in bad), {"id": 1, "v": [1, 2]}):
        assert rest.ask(call, **named, data=[row])["code"] == 1804, row
    rest.data(call, **named, data=[good])


@pytest.mark.slow
def test_a_missing_collection_is_reported_in_the_words_of_describe(rest: RestClient) -> None:
    for call, more in {"collections/describe": {}, "entities/insert": {"data": [{"id": 1}]}}.items():
        response = rest.ask(call, collectionName="none", **more)
        assert (response["code"], response["message"]) == (
            100,
            "can't find collection[database=default][collection=none]",
        )


@pytest.mark.slow
def test_ids_survive_javascript(rest: RestClient, named: dict[str, str]) -> None:
    def as_javascript(call: str, **body: Any) -> Any:
        _, response = rest.send(
            "POST", f"/v2/vectordb/{call}", json.dumps(body).encode(), Accept_Type_Allow_Int64="false"
        )
        return json.loads(response, parse_int=lambda digits: int(float(digits)))["data"]

    rest.data("snapshots/create", **named, snapshotName="s")
    assert 0 < rest.data("snapshots/pin", **named, snapshotName="s")["pinId"] < 2**53
    compaction = rest.data("collections/compact", **named)["compactionID"]
    for key in ("jobID", "compactionID"):
        assert as_javascript("collections/get_compaction_state", **{key: compaction})["compactionID"] == compaction
    assert rest.data("collections/get_compaction_state")["state"] == "Completed"
    collection = as_javascript("collections/describe", **named)["collectionID"]
    assert int(collection) == rest.data("collections/describe", **named)["collectionID"]
    assert "segmentInfos" in as_javascript("segments/describe", collectionID=collection)
