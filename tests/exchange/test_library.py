"""`elanus.import_table`, `elanus.import_documents` and `elanus.search_text`."""

from __future__ import annotations

import json
import logging
import math
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pymilvus import DataType, MilvusClient
from tools.tiny_models import write_lookup

import elanus
from elanus.app import library_reporter
from elanus.exchange.client import MilvusServer
from elanus.wire.proto.messages import messages
from tests.exchange.test_commands import run
from tests.support.servers import LocalServer

pytestmark = [pytest.mark.slow, pytest.mark.extended]
NOON = datetime(2024, 1, 2, 12)
MISSING = [None, math.nan, pd.NA, pd.NaT]
VALUES: dict[str, list[Any]] = {
    "integers": [0, -7, 2**53 + 1, np.int32(5)],
    "numbers": [1, 2.5, np.float32(0.1), 1e300, 8.0],
    "truths": [True, np.bool_(False)],
    "strings": ["01234", "1.234", "01/02/2024", '{"a": 1}', "NA", "", " 'x ", "'=1", "null", "2024-01-02T03:04:05Z"],
    "times": [NOON, NOON.replace(tzinfo=timezone(timedelta(hours=2))), pd.Timestamp("1960-01-01 00:00:00.000001999")],
    "lists": [[1, 2], [], [0.1 * month for month in range(12)], np.array([3, 4]), [1.5, math.nan]],
    "words": [["a", ""], [], ["b"]],
    "objects": [{"a": [np.int64(1), {"b": math.nan}]}, {"c": "1"}, {}],
    "mixed": [1, "1", True, 2.5, [1, "a"]],
    "unstorable": [1, math.inf, 2**70, Decimal("Infinity"), b"x", (1, 2), {1: 2}, [NOON], "\ud800"],
}
NAMES = ["a", "A", "b", "Release Year", "название", "and", "words", "distance", "column_1"]


@pytest.fixture(autouse=True)
def _without_collection(client: MilvusClient) -> None:
    client.drop_collection("rows")


def convert(value: Any) -> Any:
    """Apply the conversions of the manual, but for those of vectors. Integers among floats stay equal."""
    if isinstance(value, np.ndarray | np.generic):
        value = value.tolist()
    if value is None or value is pd.NA or value is pd.NaT or (isinstance(value, float) and math.isnan(value)):
        return None
    if isinstance(value, datetime):
        moment = pd.Timestamp(value).floor("us").to_pydatetime()
        return moment.replace(tzinfo=moment.tzinfo or UTC)
    if isinstance(value, dict):
        return {key: convert(member) for key, member in value.items()}
    if isinstance(value, list):
        return list(map(convert, value))
    return ("truth", value) if isinstance(value, bool) else value


def read_rows(client: MilvusClient) -> dict[int, dict[str, Any]]:
    if not client.has_collection("rows"):
        return {}
    fields = client.describe_collection("rows")["fields"]
    rows = elanus.read(client, "rows").read_all().to_pylist()
    for row in rows:
        row |= {one["name"]: json.loads(row[one["name"]] or "null") for one in fields if one["type"] == DataType.JSON}
        row |= json.loads(row.pop("$meta") or "{}")
    return {row["id"]: {name: convert(value) for name, value in row.items() if value is not None} for row in rows}


def make_table(rows: list[dict[str, Any]], form: int) -> tuple[Any, list[dict[str, Any]]]:
    """Return the rows in one of four forms, and the values that it holds. Not each form takes all values."""
    try:
        if form == 1:
            return (frame := pd.DataFrame(rows)), [
                dict(zip(frame, row, strict=True)) for row in frame.itertuples(False)
            ]
        if form > 1:
            table = pa.Table.from_pandas(pd.DataFrame(rows), preserve_index=False)
            table = table if form == 2 else pl.from_arrow(table)
            return table, pa.table(table).to_pylist()
    except pa.ArrowException, OverflowError, UnicodeError, TypeError, ValueError:
        return rows, rows
    return rows, rows


@pytest.mark.sampled(4)
@pytest.mark.parametrize("seed", range(40))
def test_calls_store_the_given_values_or_write_nothing(client: MilvusClient, seed: int) -> None:
    chance = random.Random(seed)
    kinds = {name: chance.choice(list(VALUES)[:-1]) for name in NAMES}
    expected: dict[int, dict[str, Any]] = {}
    for call in range(16):
        columns = {
            name: chance.choice(list(VALUES)) if chance.random() < 0.15 else kinds[name]
            for name in chance.sample(NAMES, 3)
        }
        rows = [
            {"id": key, "vector": [0.1, key]}
            | {
                name: chance.choice(MISSING if chance.random() < 0.2 else VALUES[kind])
                for name, kind in columns.items()
            }
            | (dict.fromkeys({name for row in expected.values() for name in row} - {"id", "vector", *columns}))
            for key in chance.sample(range(8), 3)
        ]
        table, given = make_table(rows, call % 4) if call else make_table(rows, seed % 4)
        try:
            imported = elanus.import_table(client, "rows", table, words=[] if seed % 2 else None)
        except elanus.ElanusError as error:
            assert any(name in error.message for name in (*columns, *NAMES)) and "--" not in error.message
        else:
            assert (imported.written, imported.replaced) == (3, sum(row["id"] in expected for row in given))
            times = {
                one["name"] for one in client.describe_collection("rows")["fields"] if one["type"].name == "TIMESTAMPTZ"
            }
            for row in given:
                row = {
                    name: datetime.fromisoformat(one) if name in times and isinstance(one, str) else one
                    for name, one in row.items()
                }
                values = {name: convert(value) for name, value in row.items()} | {
                    "vector": np.float32(row["vector"]).tolist()
                }
                expected[row["id"]] = {name: value for name, value in values.items() if value is not None}
        assert read_rows(client) == expected
    assert expected


@pytest.mark.parametrize(
    ("rows", "arguments", "message"),
    [
        ([{"id": 3, "text": "a"}, {"id": 4, "text": "b", "stars": 7.5}], {}, "row 1, column stars: .* pass floats"),
        ([{"id": 3, "text": "a", "stars": 7}, {"id": 4, "text": "b", "stars": "7"}], {}, "row 1, column stars"),
        ([{"id": 3, "text": 5}], {}, "row 0, column text"),
        ([{"id": 3, "text": "a"}, {"id": 4, "text": None}], {}, "row 1, column text: a value is required"),
        ([{"id": 3, "text": "a"}, {"id": 4, "text": "a"}, {"id": 3, "text": "b"}], {}, "row 2, column id"),
        ([{"id": 3, "text": "a", "seen": NOON}], {}, "row 0, column seen: a time needs a field"),
        ([{"id": 3, "text": "a"}], {"key": False}, 'with key="id"'),
        ([{"id": 3, "text": "a"}], {"words": []}, 'with words="text"'),
        ([{"id": 3, "text": "a"}], {"embed": "text"}, "with no `embed`"),
        ([], {"delete_others": True}, "delete_others=True is refused"),
    ],
)
def test_second_call_is_refused(client: MilvusClient, rows: list[Any], arguments: dict[str, Any], message: str) -> None:
    elanus.import_table(client, "rows", [{"id": 1, "text": "A kettle that whistles", "stars": 8}], words="text")
    with pytest.raises(elanus.ElanusError, match=message):
        elanus.import_table(client, "rows", rows, **arguments)
    assert list(read_rows(client)) == [1]


def test_keys_notes_and_progress(
    client: MilvusClient, tmp_path: Path, caplog: Any, capsys: Any, monkeypatch: Any
) -> None:
    (path := tmp_path / "orders.csv").write_text("customer_id,Item\n7,tea\n8,jam\n")
    with caplog.at_level(logging.INFO, "elanus.import"):
        first = elanus.import_table(client, "rows", path)
        assert len(first.keys) == 2 and {record.levelname for record in caplog.records} == {"INFO"}
        assert not any("--" in note for note in first.notes) and capsys.readouterr() == ("", "")
        monkeypatch.setitem(sys.modules, "ipykernel", None)
        monkeypatch.setattr(library_reporter, "PROGRESS_AFTER_S", 0)
        second = elanus.import_table(client, "rows", [{"item": "oil"}], delete_others=True)
    assert (second.written, second.replaced, second.deleted) == (1, 0, 2) and "1 of 1 rows" in capsys.readouterr().err
    assert caplog.records[-1].levelname == "WARNING" and "customer_id" in caplog.records[-1].message
    with pytest.raises(elanus.ElanusError, match="automatic keys"):
        elanus.import_table(client, "rows", [{"id": 1, "item": "oil"}])
    with pytest.raises(TypeError):
        elanus.import_table(client, "rows", iter([{"item": "oil"}]))


def test_a_server_without_functions_gets_no_default_full_text_search(client: MilvusClient, monkeypatch: Any) -> None:
    old_milvus = messages().ServerInfo(build_tags="v2.3.5")
    monkeypatch.setattr(MilvusServer, "_read_server_info", lambda _: old_milvus)
    elanus.import_table(client, "rows", [{"id": 1, "text": "A kettle that whistles", "vector": [1, 2]}])
    assert not client.describe_collection("rows")["functions"]


def test_concurrent_first_calls_store_each_key_once(client: MilvusClient) -> None:
    def call(number: int) -> elanus.Imported:
        return elanus.import_table(
            client,
            "rows",
            [{"id": key, "text": "tea", f"own_{number % 2}": 1, f"own_{1 - number % 2}": None} for key in (1, 2)],
        )

    with ThreadPoolExecutor(4) as threads:
        assert [imported.written for imported in threads.map(call, range(4))] == [2] * 4
    assert client.query("rows", "", ["count(*)"], consistency_level="Strong")[0]["count(*)"] == 2


def test_search_equals_the_command(server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: Any) -> None:
    write_lookup(model := tmp_path / "model")
    (folder := tmp_path / "notes").mkdir()
    for name, text in (
        ("zoé", "The kite is a bird of prey."),
        ("b", "Bread needs flour."),
        ("c", "The owl is a bird."),
    ):
        (folder / f"{name}.md").write_text(f"# Note\n\n{text}", encoding="utf-8")
    assert [elanus.import_documents(client, "rows", folder, model=str(model)).written for _ in range(2)] == [3, 0]
    assert client.search("rows", ["zoe"], anns_field="words", output_fields=["path"])[0][0]["path"] == "zoé.md"
    for condition in ("", "path != 'c.md'"):
        hits = elanus.search_text(client, "rows", "a bird", limit=2, filter=condition)
        words = ("search", "rows", "a bird", "--from", server.uri, "--json", "--limit", "2", "--filter", condition)
        printed = json.loads(run(capsys, *words)[0])
        assert [hit.pop("$score") for hit in hits] == pytest.approx([hit["distance"] for hit in printed])
        assert hits == [
            {name: value for name, value in hit.items() if name != "distance" and "$" not in name} for hit in printed
        ]
    with pytest.raises(elanus.ElanusError, match="passages"):
        elanus.import_table(client, "rows", [{"id": "a"}], delete_others=True)


def test_dates_decimals_and_uuids_are_stored_as_from_parquet(client: MilvusClient, tmp_path: Path) -> None:
    day, code = date(2024, 1, 2), UUID(int=7)
    columns = {
        "id": [1, 2],
        "day": [day, None],
        "price": [Decimal("19.99"), Decimal("0.10")],
        "long": [Decimal("12345678901234567890.25"), Decimal("1.50")],
        "code": [code, None],
        "facts": [{"day": day, "price": Decimal("1.5")}, None],
        "days": [[day], []],
    }
    table = pa.table(columns | {"code": pa.array([code.bytes, None], pa.uuid())})
    pq.write_table(table, tmp_path / "a.parquet")
    stored = []
    for form in (tmp_path / "a.parquet", table, columns, pd.DataFrame(columns)):
        client.drop_collection("rows")
        elanus.import_table(client, "rows", form, words=[])
        types = {field["name"]: field["type"] for field in client.describe_collection("rows")["fields"]}
        stored.append((types, read_rows(client)))
    assert stored[1:] == stored[:1] * 3 and stored[0][1][1]["long"] == "12345678901234567890.25"

    later = {"id": Decimal(2**60 + 1), "long": Decimal("2.50"), "Due Day": day, "price": Decimal("NaN")}
    elanus.import_table(client, "rows", [later])
    row = read_rows(client)[2**60 + 1]
    assert (row["long"], row["Due Day"], row.get("price")) == ("2.50", "2024-01-02T00:00:00Z", None)
    with pytest.raises(elanus.ElanusError, match="row 1, column id"):
        elanus.import_table(client, "rows", [{"id": Decimal(3)}, {"id": Decimal("3.5")}])


@pytest.mark.parametrize("form", [list, pd.DataFrame, pa.Table.from_pylist])
def test_integers_that_float32_would_change_are_no_vector(client: MilvusClient, form: Any) -> None:
    table = form([{"id": 1, "vecinos": [123456789, 2], "vector": [1, 2**30]}])
    assert any("vecinos is no vector" in note for note in elanus.import_table(client, "rows", table).notes)
    assert read_rows(client)[1]["vecinos"] == [123456789, 2] and len(client.list_indexes("rows")) == 1
    client.drop_collection("rows")
    elanus.import_table(client, "rows", table, vectors="vecinos")
    assert read_rows(client)[1]["vecinos"] == [123456792, 2]
    assert any("rounds some of its integers" in note for note in elanus.import_table(client, "rows", table).notes)


@pytest.mark.parametrize("code", ["46.17.2", "12/345/6"])
def test_codes_with_dots_or_slashes_are_searched(client: MilvusClient, code: str) -> None:
    rows = [{"id": 1, "code": code, "text": "Agents for drinks"}, {"id": 2, "code": None, "text": "Farming of kites"}]
    elanus.import_table(client, "rows", rows)
    assert [hit["id"] for hit in elanus.search_text(client, "rows", code)] == [1]
