"""Parsing of request bodies as clients in other languages send them."""

from __future__ import annotations

import json
from typing import Any

import pytest

from elanus.model.errors import UnsupportedError
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import BadFormatError, MissingError
from elanus.wire.rest.parse_body import body_of


def read(kind: type, **members: Any) -> Any:
    return body_of(kind, json.dumps(members).encode())


def test_null_members_are_treated_as_absent() -> None:
    """Clients in typed languages send every member, with null for unset ones."""
    nothing = {"partitionNames": None, "outputFields": None, "limit": None, "exprParams": None, "searchParams": None}
    plain = {"collectionName": "books", "data": [[1.0]]}
    assert read(b.SearchBody, **plain, **nothing, functionScore=None) == read(b.SearchBody, **plain)
    field = {"fieldName": "a", "dataType": "Int64"}
    schema = read(b.CreateCollectionBody, collectionName="books", schema={"fields": [{**field, "defaultValue": None}]})
    assert schema == read(b.CreateCollectionBody, collectionName="books", schema={"fields": [field]})
    with pytest.raises(MissingError, match="collectionName"):
        read(b.CollectionBody, collectionName=None)


def test_values_of_rows_stay_null() -> None:
    rows = [{"id": 1, "Colour": None}]
    assert read(b.InsertBody, collectionName="books", data=rows, partitionName=None).data == rows


def test_member_names_are_case_insensitive() -> None:
    assert read(b.JobBody, jobId=7).job_id == 7
    schema = {"autoId": True, "fields": [{"FieldName": "a", "datatype": "Int64"}]}
    body = read(b.CreateCollectionBody, collectionname="books", schema=schema)
    assert (body.schema.auto_id, body.schema.fields[0].field_name) == (True, "a")
    buckets = {"fields": ["a"], "size": 1, "metrics": {"Mean": {"Op": "avg", "FieldName": "x", "note": None}}}
    found = read(b.SearchBody, collectionName="books", data=[[1.0]], searchAggregation=buckets)
    assert found.search_aggregation.metrics["Mean"].field_name == "x"


def test_unknchecked_members_are_ignored_unless_they_affect_the_result() -> None:
    assert read(b.CollectionBody, collectionName="books", note="mine").collection_name == "books"
    with pytest.raises(UnsupportedError, match="functionChains"):
        read(b.SearchBody, collectionName="books", data=[[1.0]], functionChains=[])
    with pytest.raises(UnsupportedError, match="externalSource"):
        read(b.CreateCollectionBody, collectionName="books", schema={"fields": [], "externalSource": "s3://there"})


def test_type_errors_name_the_json_path() -> None:
    with pytest.raises(BadFormatError, match=r"Expected `int`, got `str` - at `\$.limit`"):
        read(b.QueryBody, collectionName="books", limit="10")
