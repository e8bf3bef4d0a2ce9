"""The full-text search of `elanus.import_table` reads the columns of the dynamic field, or says that it does not."""

from __future__ import annotations

import json
import logging

import pandas as pd
import pytest
from pymilvus import MilvusClient

import elanus
from elanus.exchange.catalog_copy import plan_database
from elanus.exchange.client import MilvusServer
from elanus.exchange.copying import copy_collection
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.extended]
FRAME = pd.DataFrame(
    {
        "id": [1, 2],
        "sku": ["AB-1", "CD-2"],
        "unit": ["kg", "box"],
        "Descripción larga": ["Las manzanas de la huerta con su piel", "Los limones para el té y una tarta"],
        "Precio €": [1.5, 2.5],
        "later": [None, None],
    }
)


@pytest.fixture(autouse=True)
def _without_collections(client: MilvusClient) -> None:
    client.drop_collection("fruit")
    client.drop_collection("fruit_copy")


def find(client: MilvusClient, text: str, collection: str = "fruit") -> list[int]:
    return [hit["id"] for hit in elanus.search_text(client, collection, text)]


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    warnings = [one.message for one in caplog.records if (one.name, one.levelno) == ("elanus.import", logging.WARNING)]
    caplog.clear()
    return warnings


def test_dynamic_columns_are_searched_after_every_kind_of_write(
    client: MilvusClient, caplog: pytest.LogCaptureFixture
) -> None:
    elanus.import_table(client, "fruit", FRAME)
    (analyzer,) = filter(
        None, (one["params"].get("analyzer_params") for one in client.describe_collection("fruit")["fields"])
    )
    assert "spanish" in json.dumps(analyzer)
    assert [find(client, text) for text in ("manzana", "limon", "box", "larga")] == [[1], [2], [2], []]

    elanus.import_table(client, "fruit", FRAME.assign(later=["higo", None]))
    assert not list_warnings(caplog)
    client.insert("fruit", [{"id": 3, "sku": "pera", "no_vector": [0, 0]}])
    client.upsert("fruit", [{"id": 2, "later": "uva"}], partial_update=True)
    client.flush("fruit")
    assert [find(client, text) for text in ("higo", "pera", "uva", "limon")] == [[1], [3], [2], [2]]

    client.alter_collection_properties("fruit", {"dynamicfield.enabled": "false"})
    client.insert("fruit", [{"id": 4, "sku": "kiwi", "no_vector": [0, 0]}])
    wait_until(lambda: not find(client, "manzana"), "the terms of the dynamic field are gone")
    assert [find(client, text) for text in ("kiwi", "box")] == [[4], [2]]


def test_a_field_without_words_carries_the_search(client: MilvusClient) -> None:
    rows = [{"id": 1, "link": "https://example.org/1", "Product\nName\xa0:": "kettle"}]
    elanus.import_table(client, "fruit", rows)
    assert find(client, "kettles") == [1]


@pytest.mark.parametrize("row", [{"id": 1, "Product Name": "kettle"}, {"id": 1, "day": "05.01.2024"}])
def test_vectors_without_words_are_searched_without_naming_their_field(
    client: MilvusClient, row: dict[str, object]
) -> None:
    elanus.import_table(client, "fruit", [row | {"vector": [1, 2]}])
    assert [hit["id"] for hit in client.search("fruit", [[1, 2]], consistency_level="Strong")[0]] == [1]


def test_named_words_stay_as_they_are(client: MilvusClient, caplog: pytest.LogCaptureFixture) -> None:
    elanus.import_table(client, "fruit", FRAME, words="sku")
    assert not find(client, "manzanas") and not list_warnings(caplog)
    elanus.import_table(client, "fruit_copy", FRAME[["id", "sku"]])
    assert elanus.import_table(client, "fruit_copy", FRAME, words="sku").written == 2


def test_a_warning_names_the_columns_that_are_not_searched(
    client: MilvusClient, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check(collection: str, frame: pd.DataFrame, reason: str) -> None:
        elanus.import_table(client, collection, frame)
        (warning,) = list_warnings(caplog)
        assert f"does not read Descripción larga, since {reason}" in warning and "'descripcion_larga'" in warning

    check("fruit_copy", FRAME.drop(columns=["sku", "unit"]), "no text column")
    with monkeypatch.context() as patch:
        patch.setattr(MilvusServer, "accepts_dynamic_inputs", lambda _: False)
        check("fruit", FRAME, "the target is not")
    check("fruit", FRAME, "fruit does not search")


def test_a_copy_to_an_older_server_loses_only_the_dynamic_input(
    client: MilvusClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    elanus.import_table(client, "fruit", FRAME)
    monkeypatch.setattr(MilvusServer, "accepts_dynamic_inputs", lambda _: False)
    plans = plan_database(client, "default", keeps_auto_id=True, keeps_dynamic_inputs=False).collections
    assert "does not read the dynamic field" in " ".join(next(plan.notes for plan in plans if plan.name == "fruit"))
    copy_collection(client, client, "fruit", "fruit_copy", lambda _: None)
    client.load_collection("fruit_copy")
    assert [find(client, text, "fruit_copy") for text in ("manzana", "box", "AB")] == [[], [2], [1]]
