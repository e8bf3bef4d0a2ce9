"""Decoding of schema change requests, with any installed pymilvus."""

from __future__ import annotations

from typing import Any

import pytest

from elanus.base.errors import ElanusError
from elanus.model.requests import AddFieldRequest, ChangeFunctionRequest
from elanus.model.schema_changes import (
    AddFunctionField,
    AddIndexedField,
    AddPart,
    AddStruct,
    DropField,
    DropFunctionField,
)
from elanus.wire.convert.schema_changes import decode_add_struct, decode_alter_schema
from elanus.wire.proto import writer
from elanus.wire.proto.messages import messages

INT64, SPARSE, ARRAY = 5, 104, 22


def sent(**action: Any) -> Any:
    request = messages().AlterCollectionSchemaRequest(collection_name="c", action=action)
    return decode_alter_schema(request.SerializeToString(), "d")


def test_each_action_is_decoded() -> None:
    field = {"name": "more", "data_type": INT64, "nullable": True}
    added = sent(add_request={"field_infos": [{"field_schema": field}]})
    assert isinstance(added, AddFieldRequest)
    assert (added.database, added.collection, added.field.name) == ("d", "c", "more")
    assert sent(drop_request={"field_name": "x"}).change == DropField("x")
    assert sent(drop_request={"field_id": 101}).change == DropField(field_id=101)
    assert sent(drop_request={"function_name": "f", "drop_function_output_fields": True}).change == DropFunctionField(
        "f"
    )
    detached = sent(drop_request={"function_name": "f"})
    assert isinstance(detached, ChangeFunctionRequest)
    assert (detached.name, detached.function) == ("f", None)


def test_a_function_comes_with_its_field_and_index() -> None:
    info = {
        "field_schema": {"name": "words", "data_type": SPARSE},
        "extra_params": [{"key": "index_type", "value": "AUTOINDEX"}, {"key": "params", "value": '{"bm25_k1":1.5}'}],
    }
    change = sent(add_request={"field_infos": [info], "func_schema": [{"name": "f", "type": 1}]}).change
    assert isinstance(change, AddFunctionField)
    assert (change.field.name, change.function.name) == ("words", "f")
    assert change.index_params == {"index_type": "AUTOINDEX", "bm25_k1": "1.5", "params": '{"bm25_k1":1.5}'}


def test_a_field_comes_with_its_index() -> None:
    info = {
        "field_schema": {"name": "more", "data_type": INT64, "nullable": True},
        "index_name": "i",
        "extra_params": [{"key": "index_type", "value": "STL_SORT"}],
    }
    change = sent(add_request={"field_infos": [info]}).change
    assert isinstance(change, AddIndexedField)
    assert (change.field.name, change.index_name, change.index_params) == ("more", "i", {"index_type": "STL_SORT"})


def test_an_array_of_structs() -> None:
    part = {"name": "x", "data_type": ARRAY, "element_type": INT64}
    request = messages().AddCollectionStructFieldRequest(
        collection_name="c", struct_array_field_schema={"name": "s", "fields": [part], "nullable": True}
    )
    change = decode_add_struct(request.SerializeToString(), "").change
    assert isinstance(change, AddStruct)
    assert [(one.name, one.nullable) for one in change.parts] == [("s[x]", True)]


def test_adding_a_struct_sub_field() -> None:
    field = {"name": "s[x]", "data_type": ARRAY, "element_type": INT64, "element_nullable": True}
    change = sent(add_request={"field_infos": [{"field_schema": field}]}).change
    assert isinstance(change, AddPart)
    assert (change.part.struct_name, change.part.part_name, change.part.element_nullable) == ("s", "x", True)


@pytest.mark.parametrize(
    ("action", "text"),
    [
        ({}, "neither adds nor drops"),
        ({"add_request": {}}, "one field can be added at a time"),
        (
            {"add_request": {"field_infos": [{"field_schema": {"name": "s[x]"}, "index_name": "i"}]}},
            "create it afterwards",
        ),
        ({"drop_request": {}}, "field name is empty"),
    ],
)
def test_invalid_actions_are_rejected(action: dict[str, Any], text: str) -> None:
    with pytest.raises(ElanusError, match=text):
        sent(**action)


def test_unknown_protocol_field_is_rejected() -> None:
    later = writer.chunk(3, b"x") + writer.chunk(5, writer.chunk(2, writer.chunk(1, b"x") + writer.chunk(99, b"later")))
    with pytest.raises(ElanusError, match="field 99 of DropRequest"):
        decode_alter_schema(later, "")
