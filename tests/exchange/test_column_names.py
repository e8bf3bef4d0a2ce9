"""Each value reaches the field of its own column, however the columns are named, added, removed and ordered."""

from __future__ import annotations

import csv
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pymilvus import MilvusClient

import elanus
from elanus.base.errors import ElanusError
from elanus.exchange.notes import as_note
from elanus.exchange.readers.file_readers import TextFileOptions, open_source
from elanus.exchange.schema.column_matching import match_columns
from elanus.exchange.schema.inference import FieldChoices
from elanus.exchange.schema.proposal import FieldProposal, Proposal
from elanus.exchange.schema.survey import survey
from elanus.exchange.tables.new_collection import collection_body
from elanus.exchange.tables.table_plan import Table, TableChoices, TablePlan
from elanus.exchange.tables.target import TargetFacts
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema
from elanus.model.types import DataType
from tests.exchange.test_commands import fails, run
from tests.support.servers import LocalServer

NAMES = [
    *("название", "цена", "остаток", "价格", "名前", "Цена USD", "Скидка USD", "usd", "%", "$", "Łódź", "odz"),
    *("Growth %", "Growth $", "Growth €", "growth_2", "Name", "name", "name_2", "field", "field_2", "and", "field_and"),
    *("Release Year", "2024 год", "2024 квартал", "x" * 600 + "a", "x" * 600 + "b", "$meta", "words", "embedding"),
]


def write_table(path: Path, columns: Sequence[str], key: int = 1) -> Path:
    """Write one row, in which each value names its column."""
    with path.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([["id", *columns], [key, *(f"of {column}" for column in columns)]])
    return path


def plan(path: Path, schema: CollectionSchema | None = None, **choices: Any) -> TablePlan:
    sources = [open_source(str(path), TextFileOptions())]
    table, chosen = Table(sources, survey(sources, lambda _: None)), TableChoices(**choices)
    return TablePlan(table, table.propose("c", chosen, schema), chosen, TargetFacts(schema))


def create(proposal: Proposal, *, records: bool = True) -> CollectionSchema:
    fields = [
        FieldSchema(number, one.field_name, DataType.VARCHAR, description=one.description * records, nullable=True)
        for number, one in enumerate(collection_body(proposal).schema.fields)
        if one.field_name in proposal.fields and one.field_name != "no_vector"
    ]
    dynamic = FieldSchema(99, DYNAMIC_FIELD_NAME, DataType.JSON, is_dynamic=True)
    return CollectionSchema("c", (msgspec.structs.replace(fields[0], is_primary=True), *fields[1:], dynamic))


def list_places(planned: TablePlan) -> dict[str, str]:
    return {field.source or name: name for name, field in planned.proposal.fields.items() if name != "no_vector"}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.sampled(6)
@pytest.mark.parametrize("seed", range(60))
def test_a_value_is_in_the_field_of_its_column_or_is_reported(tmp_path: Path, seed: int) -> None:
    chance, path = random.Random(seed), tmp_path / "a.csv"
    for _ in range(3):
        first = plan(write_table(path, chance.sample(NAMES, 7)), layout=FieldChoices(has_default_words=False))
        schema, own = create(first.proposal), list_places(first)
        for _ in range(3):
            kept = [column for column in own if column != "id" and chance.random() < 0.7]
            columns = list(dict.fromkeys(kept + chance.sample(NAMES, 3)))
            chance.shuffle(columns)
            later = plan(write_table(path, columns), schema)
            places = list_places(later)
            assert places.keys() == {"id", *columns}
            for column, name in places.items():
                is_own = name == own[column] if column in own else name not in own.values()
                respelled = [other for other in own if other.lower() == column.lower() and own[other] == name]
                reports = (f"column {column} fills {name},", f" {column} → {name}")
                assert is_own or respelled or any(report in note for note in later.notes for report in reports)


def test_a_recorded_field_takes_only_its_column(tmp_path: Path) -> None:
    schema = create(plan(write_table(tmp_path / "a.csv", ["цена", "Price ($)", "Name", "name"])).proposal)
    later = plan(write_table(tmp_path / "a.csv", ["скидка", "Price (€)", "ЦЕНА", "New One", "name"]), schema)
    expected = {"скидка": "скидка", "Price (€)": "Price (€)", "ЦЕНА": "field", "New One": "new_one", "name": "name_2"}
    assert list_places(later) == {"id": "id", **expected}
    (warning,) = (note for note in later.notes if as_note(note).is_warning)
    assert "Price (€) does not fill price, which was made for Price ($)" in warning

    exported = ["name_2", "name", "field", "price"]
    assert list_places(plan(write_table(tmp_path / "a.csv", exported), schema)) == {n: n for n in ("id", *exported)}
    fields = {"id": FieldProposal("INT64", key=True), "field": FieldProposal("VARCHAR", source="стоимость")}
    declared = plan(write_table(tmp_path / "a.csv", ["стоимость"]), schema, declared=Proposal("c", fields))
    assert list_places(declared)["стоимость"] == "field"


def test_a_collection_without_records_matches_by_order_and_shows_the_pairs(tmp_path: Path) -> None:
    schema = create(plan(write_table(tmp_path / "a.csv", ["имя", "цена", "Year"])).proposal, records=False)
    later = plan(write_table(tmp_path / "a.csv", ["имя", "скидка", "цена", "Year"]), schema)
    (warning,) = (note for note in later.notes if as_note(note).is_warning)
    assert "order: имя → field, скидка → field_2, цена → field_3;" in warning
    assert list_places(later) == {"id": "id", "имя": "field", "скидка": "field_2", "цена": "field_3", "Year": "year"}


@pytest.mark.parametrize("others", [[], ["скидка"]])
def test_a_collection_made_from_an_export_takes_the_first_table(tmp_path: Path, others: list[str]) -> None:
    schema = create(plan(write_table(tmp_path / "a.csv", ["field", "field_2", *others])).proposal)
    later = plan(write_table(tmp_path / "a.csv", ["имя", "цена", *others]), schema)
    assert list_places(later) == {"id": "id", "имя": "field", "цена": "field_2"} | dict.fromkeys(others, "field_3")
    (warning,) = (note for note in later.notes if as_note(note).is_warning)
    assert "order: имя → field, цена → field_2;" in warning


def test_an_ambiguous_name_does_not_find_a_generated_key() -> None:
    schema = CollectionSchema("c", (FieldSchema(0, "id", DataType.INT64, is_primary=True, auto_id=True),))
    assert not match_columns(schema, ["Клиент ID"])


def test_an_ambiguous_name_finds_only_a_key_that_has_such_a_name(tmp_path: Path) -> None:
    schema = create(plan(write_table(tmp_path / "a.csv", ["name"])).proposal)
    assert not match_columns(schema, ["Менеджер ID"])
    key = msgspec.structs.replace(schema.fields[0], name="field")
    assert match_columns(CollectionSchema("c", (key,)), ["артикул"]) == {"артикул": key}


def test_a_record_beats_a_derived_name(tmp_path: Path) -> None:
    schema = create(plan(write_table(tmp_path / "a.csv", ["usd", "Скидка (USD)"])).proposal)
    assert list_places(plan(write_table(tmp_path / "a.csv", ["Скидка (USD)"]), schema))["Скидка (USD)"] == "usd_2"


@pytest.mark.parametrize("column", ["Фото URL", "Url!"])
def test_a_declared_name_beats_a_derived_name(tmp_path: Path, column: str) -> None:
    schema = create(plan(write_table(tmp_path / "a.csv", ["url"])).proposal)
    fields = {"id": FieldProposal("INT64", key=True), "photo": FieldProposal("VARCHAR", source=column)}
    declared = plan(write_table(tmp_path / "a.csv", [column]), schema, declared=Proposal("c", fields))
    assert list_places(declared)[column] == "photo"


def test_only_a_collection_with_records_keeps_an_ambiguous_name_as_a_key(tmp_path: Path) -> None:
    first = plan(write_table(tmp_path / "a.csv", ["year"])).proposal
    path = write_table(tmp_path / "a.csv", ["year", "Størrelse"])
    assert list_places(plan(path, create(first)))["Størrelse"] == "Størrelse"
    older = plan(path, create(first, records=False))
    assert list_places(older)["Størrelse"] == "st_rrelse"
    assert any("Størrelse → st_rrelse" in note for note in older.notes if as_note(note).is_warning)


def test_a_respelled_column_is_never_left_out(tmp_path: Path) -> None:
    schema = create(plan(write_table(tmp_path / "a.csv", ["Size (cm)"])).proposal)
    closed = msgspec.structs.replace(schema, fields=schema.fields[:-1])
    with pytest.raises(ElanusError, match=r"Size \[cm\] does not fill size_cm, .* rename it"):
        plan(write_table(tmp_path / "a.csv", ["Size [cm]"]), closed)


@pytest.mark.parametrize(
    ("first", "later"),
    [
        (["Ось -X"], ["Ось X"]),
        (["温度-5", "Цена USD", "Price ($)"], ["温度5", "Цена_USD", "Price $"]),
        (["Группа A"], ["Группа A-"]),
        (["Доза 1,5", "Доза 1.5"], ["Доза (1,5)", "Доза (1.5)"]),
        (["Возраст 1-5", "Возраст 1/5"], ["Возраст_1_5"]),
        (["Возраст 1 5"], ["Возраст 1-5", "Возраст 1/5"]),
    ],
)
def test_another_spelling_fills_no_recorded_field(tmp_path: Path, first: list[str], later: list[str]) -> None:
    schema = create(plan(write_table(tmp_path / "a.csv", first)).proposal)
    assert match_columns(schema, later) == {}


def test_another_databases_key_is_no_spelling_of_id(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("ID,count\n1,10\n2,20\n", encoding="utf-8")
    schema = create(plan(path).proposal)
    assert list(match_columns(schema, ["Id"])) == ["Id"]
    assert match_columns(schema, ["_id"]) == {}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize(("column", "key"), [("商品ID", "id"), ("Løbenr", "l_benr")])
def test_the_key_option_confirms_an_ambiguous_key_after_an_export(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: Any, column: str, key: str
) -> None:
    table, exported, copy = tmp_path / f"of_{key}.csv", str(tmp_path / "export.csv"), f"copy_{key}"
    options = ("--to", server.uri, "--yes", "--no-wait")
    table.write_text(f"{column},名称\n1,红茶\n2,绿茶\n", encoding="utf-8")
    run(capsys, "import", str(table), "--key", column, *options)
    run(capsys, "export", table.stem, exported, "--from", server.uri)
    run(capsys, "import", exported, "--into", copy, "--key", key, *options)

    table.write_text(f"{column},名称\n2,乌龙\n3,白茶\n", encoding="utf-8")
    command = ("import", str(table), "--into", copy, *options)
    assert f"If {column} holds the same keys, name it with --key" in fails(capsys, *command)
    run(capsys, *command, "--key", column)
    run(capsys, *command, "--key", key)
    elanus.import_table(client, copy, table, key=column)
    stored = client.query(copy, f"{key} > 0", ["field"], consistency_level="Strong")
    assert {row[key]: row["field"] for row in stored} == {1: "红茶", 2: "乌龙", 3: "白茶"}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("first", ["ID", "商品ID"])
def test_the_key_option_confirms_a_key_that_records_another_column(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: Any, first: str
) -> None:
    table = tmp_path / f"renamed_{len(first)}.csv"
    command = ("import", str(table), "--to", server.uri, "--yes", "--no-wait")
    table.write_text(f"{first},count\n1,10\n2,20\n", encoding="utf-8")
    run(capsys, *command, "--key", first)

    table.write_text("产品ID,count\n2,21\n3,30\n", encoding="utf-8")
    assert "If 产品ID holds the same keys, name it with --key" in fails(capsys, *command)
    assert "there is no column id to be the key" in fails(capsys, *command, "--key", "id")
    run(capsys, *command, "--key", "产品ID")
    stored = client.query(table.stem, "id > 0", ["count"], consistency_level="Strong")
    assert {row["id"]: row["count"] for row in stored} == {1: 10, 2: 21, 3: 30}


@pytest.mark.slow
@pytest.mark.extended
def test_rows_in_memory_are_told_to_rename_an_ambiguous_key(client: MilvusClient) -> None:
    elanus.import_table(client, "in_memory", [{"id": 1, "count": 10}])
    with pytest.raises(ElanusError, match=r"requires id, .* Add or rename a column$"):
        elanus.import_table(client, "in_memory", [{"商品ID": 2, "count": 20}])


def test_a_field_that_loses_its_values_to_a_renamed_column_is_reported(tmp_path: Path) -> None:
    schema = create(plan(write_table(tmp_path / "a.csv", ["Цена USD"])).proposal)
    later = plan(write_table(tmp_path / "a.csv", ["Стоимость USD"]), schema)
    (warning,) = (note for note in later.notes if as_note(note).is_warning)
    assert "Стоимость USD does not fill usd, which was made for Цена USD" in warning


def test_the_dynamic_keys_of_a_wide_table_do_not_depend_on_its_order(tmp_path: Path) -> None:
    columns = [f"столбец {letter}{other}" for letter in "абв" for other in "абвгдежзиклмнопрстуфхцчшэ"]
    first = plan(write_table(tmp_path / "a.csv", columns))
    declared = {name: field for name, field in first.proposal.fields.items() if not field.undeclared}
    schema = create(msgspec.structs.replace(first.proposal, fields=declared))
    assert list_places(first)[columns[-1]] == columns[-1]
    assert list_places(plan(write_table(tmp_path / "a.csv", columns[::-1]), schema)) == list_places(first)


@pytest.mark.slow
@pytest.mark.extended
def test_options_name_the_same_columns_after_a_shift(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: Any
) -> None:
    def read(collection: str) -> dict[str, Any]:
        (row,) = client.query(collection, "field == 'of код'", ["*"], consistency_level="Strong")
        return {name: value for name, value in row.items() if name != "id"}

    path, stored = tmp_path / "shift.csv", {"field": "of код", "field_2": "of имя", "field_3": "of цена"}
    command = ("import", str(path), "--to", server.uri, "--yes", "--no-wait")
    for columns in (["код", "имя", "цена"], ["скидка", "цена", "код", "имя"]):
        write_table(path, columns)
        run(capsys, *command, "--key", "код", "--words", "цена,имя")
        elanus.import_table(client, "shift_too", path, key="код", words=["цена", "имя"])
    run(capsys, *command, "--key", "field", "--words", "field_3,field_2")
    assert "with the key field" in fails(capsys, *command, "--key", "скидка")
    with pytest.raises(elanus.ElanusError, match="exists already"):
        elanus.import_table(client, "shift_too", path, key="скидка")
    assert read("shift") == stored and read("shift_too") == stored | {"скидка": "of скидка"}
