"""An import drops, changes and replaces nothing on a guess: it stores what was meant, or names an option."""

from __future__ import annotations

import csv
import io
import json
import random
import re
import struct
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pymilvus import DataType, MilvusClient

import elanus
from elanus.exchange.errors import UnreadableError
from elanus.exchange.readers import delimited, file_readers
from elanus.exchange.readers.file_readers import TextFileOptions, open_source
from tests.console.requests import rest, send
from tests.console.test_routes import upload
from tests.exchange import test_workbooks
from tests.exchange.test_commands import fails, run
from tests.exchange.test_files import save, taken
from tests.support.servers import LocalServer

COLUMNS: dict[str, list[Any]] = {
    "name": ["#rust", "Total", "'@home", "Müller", "a; b", "a, b", 'say "hi"', "two\nlines", "No"],
    "No": [1, 2, 980, 1250, 1250000],
    "weight": [1.25, 52.521, 48.137, 8.5, 1250.5, 0.125],
    "year": [1979, 1985, 2001],
}
STAYS_TEXT = dict.fromkeys((8, 18), pytest.mark.xfail(reason="a lone 8,5 among 52,521 counts as a typing error"))


def spell(value: Any, mark: str, is_grouped: bool) -> str:
    if isinstance(value, str):
        return value
    text = f"{value:,}" if is_grouped and value not in COLUMNS["year"] else str(value)
    return text if mark == "." else text.translate(str.maketrans(".,", ",."))


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.sampled(25)
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=STAYS_TEXT.get(seed, ())) for seed in range(300)])
def test_a_table_is_read_as_it_was_meant_or_refused(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    names = chance.sample(list(COLUMNS), chance.randint(2, 4))
    rows = [[chance.choice(COLUMNS[name]) for name in names] for _ in range(chance.randint(3, 6))]
    separator, mark, is_grouped = chance.choice(",;\t|"), chance.choice(".,"), chance.random() < 0.5
    if separator in ",\t" and mark == ",":  # There, 1.250 alone is decimal by convention.
        is_grouped = False
    padding = [""] * (len(names) - 1) * chance.randrange(2)
    above = chance.choice([[], [["Stock", *padding], []], [["# counted by hand"]]])
    has_header = chance.random() < 0.8 or "year" not in names
    lines = [*above, names] if has_header else []
    lines += [[spell(value, mark, is_grouped) for value in row] for row in rows]
    if names[:1] == ["name"] and len(names) > 2 and chance.random() < 0.5:
        lines.append(["Total", spell(round(sum(row[1] for row in rows), 3), mark, False), *[""] * (len(names) - 2)])
    csv.writer(text := io.StringIO(), delimiter=separator, lineterminator=chance.choice(["\n", "\r\n"])).writerows(
        lines
    )
    encoding = chance.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252", "utf-16-le"])
    path = save(tmp_path, text.getvalue().encode(encoding))
    answers = {"encoding": encoding, "separator": separator, "header": str(has_header * (len(above) + 1))}
    options: dict[str, Any] = {}
    while True:
        try:
            proposal, table, faults = taken(path, **options)
            break
        except UnreadableError as error:
            option = re.findall(r"--(\w+)", error.message)[0]
            answer = {"request": [mark]} if option == "decimal" else {option: answers[option]}
            assert answer.keys().isdisjoint(options), error.message
            options |= answer
    fields = {field.source or name: name for name, field in proposal.fields.items()}
    columns = names if has_header else [f"column_{number + 1}" for number in range(len(names))]
    assert ([[row[fields[name]] for name in columns] for row in table.to_pylist()], faults) == (rows, [])


def read(path: Path | str, **options: Any) -> list[tuple[Any, ...]]:
    _, table, faults = taken(Path(path), **options)
    assert not faults
    return [
        tuple(row.values())
        for row in table.select([name for name in table.column_names if name != "no_vector"]).to_pylist()
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("tag\n#rust\n#python\nplain\n", [("#rust",), ("#python",), ("plain",)]),
        ("order,remark\n#1,\n# a shelf\n#2,gift\n", [("#1", None), ("#2", "gift")]),
        ("text\nIt rained\nIt snowed\nWe sat; he left\n", [("It rained",), ("It snowed",), ("We sat; he left",)]),
        ("a,b,c\nx,y,$1.50\nz,y,$2\nTotal,,$3.50\n", [("x", "y", "$1.50"), ("z", "y", "$2")]),
        ("a,b,c\nx,y,1\nTotal,FR,\n", [("x", "y", 1), ("Total", "FR", None)]),
        (
            "item,stock,,\na,4,,\nb,9,count,soon\nc,5,,\n",
            [("a", 4, None, None), ("b", 9, "count", "soon"), ("c", 5, None, None)],
        ),
        ("48,137\t8,5\n52,52\t7,25\n0,125\t1,5\n", [(48.137, 8.5), (52.52, 7.25), (0.125, 1.5)]),
        ("1,20,300;\n2,21,310;\n3,22,320;\n", [(1, 20, "300;"), (2, 21, "310;"), (3, 22, "320;")]),
        ("1,2020,5,3|4\n2,2021,6,7|8\n", [(1, 2020, 5, "3|4"), (2, 2021, 6, "7|8")]),
        ("1,2.5,3 figs; red\n2,4.5,4 pears; green\n", [(1, 2.5, "3 figs; red"), (2, 4.5, "4 pears; green")]),
        ("a;b\n8,5;52.520\n7,9;48.14\n", [(8.5, 52.52), (7.9, 48.14)]),
        ('a,b\n1,"[52.5200066, 13.4]"\n', [(1, "[52.5200066, 13.4]")]),
        ("a\tb\n" + "1\tx\n" * 300 + '2\t"Heroes" by Bowie\n', [(1, "x")] * 300 + [(2, '"Heroes" by Bowie')]),
    ],
    ids=range(13),
)
def test_ordinary_files_need_no_option(tmp_path: Path, text: str, expected: list[Any]) -> None:
    assert read(save(tmp_path, text)) == expected


@pytest.mark.parametrize(
    ("text", "problem"), [("a,b,c\nx,y,1\nTotal,,2\n", "like a total"), ("a,b\nx,kg\n1,2\n3,4\n", "--header 1-2")]
)
def test_a_doubtful_row_is_invalid(tmp_path: Path, text: str, problem: str) -> None:
    (fault,) = taken(save(tmp_path, text))[2]
    assert problem in fault.problem


@pytest.mark.parametrize(
    ("content", "option"),
    [
        ("stock\tprice\n1.200\t1,50 €\n950\t2,00 €\n".encode(), "--decimal"),
        ("stock\titem\n1.200\ta\n950\tb\n".encode("utf-16"), "--decimal"),
        (b"people;area\n" + b"2.101;1\n" * 200 + b"7.90;1\n", "--decimal"),
        (b"Region,2019,2021,2023\nA,1850,2500,2700\nB,1900,2600,2800\n", "--header"),
    ],
    ids=["amounts", "unicode text", "one in 200", "rents"],
)
def test_a_doubt_names_its_option(tmp_path: Path, content: bytes, option: str) -> None:
    with pytest.raises(UnreadableError, match=option):
        read(save(tmp_path, content))


@pytest.mark.parametrize("separator", [",", "\t"])
def test_a_padded_number_beside_a_bare_integer_is_ambiguous(tmp_path: Path, separator: str) -> None:
    def write(*cells: str) -> Path:
        return save(tmp_path, f"item{separator}stock\n" + "".join(f"a{separator}{cell}\n" for cell in cells))

    with pytest.raises(UnreadableError, match=r"'1\.200' .* --decimal"):
        read(write("1.200", "950", "3.125"))
    for mark, expected in ((",", [1200, 950]), (".", [1.2, 950])):
        assert taken(write("1.200", "950"), request=[mark])[1]["stock"].to_pylist() == expected
    for cells in ("0.125 1.125 2", "1.125 2", "1.200 3.500", "1.200 950.000", "1.200 0.500 2", "1.200 2.5 3"):
        assert [row[1] for row in read(write(*cells.split()))] == list(map(float, cells.split()))


def test_a_mistyped_cell_scales_no_column(tmp_path: Path) -> None:
    text = 'people,area\n"12,500",10.5\n"48,200",3\n"7,90",4\n"130,000",5\n'
    assert read(save(tmp_path, text))[0] == ("12,500", 10.5)


def test_pairs_beside_other_lists_are_columns(tmp_path: Path) -> None:
    document = {"id": [1, 2], "start": [[0, 1], [2, 3]], "end": [[4, 5], [6, 7]]}
    assert read(save(tmp_path, json.dumps(document), "a.json")) == [(1, [0, 1], [4, 5]), (2, [2, 3], [6, 7])]


def test_numeric_cells_are_never_ambiguous(tmp_path: Path) -> None:
    path = test_workbooks.save(tmp_path / "a.xlsx", {"A": [["a", "b"], [1.125, "1.250"]]})
    with pytest.raises(UnreadableError, match="column b"):
        read(path)
    assert read(path, request=[","]) == [(1.125, 1250)]


def test_lists_of_records_are_not_paired(tmp_path: Path) -> None:
    path = save(tmp_path, json.dumps({"train": [["hi", "a"]], "test": [["bye", "b"]]}), "a.json")
    with pytest.raises(UnreadableError, match="--sheet train"):
        read(path)
    assert read(path, sheet="test") == [("bye", "b")]


def test_a_binary_workbook_is_read(tmp_path: Path) -> None:
    def record(kind: int, body: bytes = b"") -> bytes:
        return bytes([kind & 127 | 128, kind >> 7] if kind > 127 else [kind]) + bytes([len(body)]) + body

    def wide(text: str) -> bytes:
        return struct.pack("<I", len(text)) + text.encode("utf-16-le")

    cells = [record(6, bytes(8) + wide("weight")), record(5, bytes(8) + struct.pack("<d", 1.125))]
    rows = b"".join(record(0, struct.pack("<I", row) + bytes(13)) + cell for row, cell in enumerate(cells))
    main = "http://schemas.openxmlformats.org/officeDocument/2006/relationships/officeDocument"
    link = '<Relationships><Relationship Id="r" Target="worksheets/a.bin"/></Relationships>'
    with zipfile.ZipFile(path := tmp_path / "a.xlsb", "w") as archive:
        archive.writestr(
            "_rels/.rels", f'<Relationships><Relationship Type="{main}" Target="xl/workbook.bin"/></Relationships>'
        )
        archive.writestr("xl/_rels/workbook.bin.rels", link)
        archive.writestr("xl/workbook.bin", record(156, bytes(8) + wide("r") + wide("A")) + record(144) + record(157))
        archive.writestr(
            "xl/worksheets/a.bin", record(148, struct.pack("<4I", 0, 1, 0, 0)) + record(145) + rows + record(146)
        )
    assert read(path) == [(1.125,)]


def test_a_text_file_is_parsed_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delimited, "BLOCK_BYTES", 1)
    path = save(tmp_path, "id,x\n" + "".join(f'{key},"{[key + 0.5] * 8}"\n' for key in range(500)))
    source = open_source(str(path), TextFileOptions())
    first = list(source.read())
    monkeypatch.delattr(file_readers, "blocks_of")
    assert len(first) > 1 and all("x" in chunk.vectors for chunk in first)
    assert [(chunk.columns, chunk.vectors) for chunk in source.read()] == [(one.columns, one.vectors) for one in first]


class FrontEnd:
    """Imports into the collection `orders` in one of the three ways, and returns the error or ""."""

    def __init__(self, way: str, uri: str, client: MilvusClient, directory: Path, capsys: Any) -> None:
        self._way, self._uri, self.client, self._directory, self._capsys = way, uri, client, directory, capsys
        client.drop_collection("orders")

    def load(self, content: str | bytes, name: str = "orders.csv", **options: str) -> str:
        path = save(self._directory, content, name)
        if self._way == "console":
            into = {"collectionName": "orders"} if self.client.has_collection("orders") else {}
            body = upload(name, path.read_bytes(), **options, **into)
            return str(send(self._uri, "/elanus/files/import", body).json.get("message", ""))
        try:
            if self._way == "library":
                elanus.import_table(self.client, "orders", path, **options)
            else:
                flags = [word for option, value in options.items() for word in (f"--{option}", value)]
                run(self._capsys, "import", str(path), "--to", self._uri, "--yes", "--no-wait", *flags)
        except elanus.ElanusError as error:
            return error.message
        except SystemExit:
            return str(self._capsys.readouterr().err)
        return ""

    def stored(self, field: str) -> list[Any]:
        return [row.get(field) for row in self.client.query("orders", "", ["*"], limit=99, consistency_level="Strong")]


@pytest.fixture(params=["command", "library", "console"])
def front(request: Any, server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: Any) -> FrontEnd:
    return FrontEnd(request.param, server.uri, client, tmp_path, capsys)


@pytest.mark.slow
@pytest.mark.extended
def test_only_a_stated_key_replaces_rows_and_no_value_is_lost(
    front: FrontEnd, server: LocalServer, capsys: Any, tmp_path: Path
) -> None:
    january = save(tmp_path, "customer_id,item,stock\n1,kettle,4\n2,lamp,\n", "orders.csv")
    run(capsys, "import", str(january), "--to", server.uri, "--yes", "--no-wait")
    february = "customer_id,item,stock\n1,chair,5\n"
    assert "only guessed" in front.load(february)
    assert not front.load(february, key="customer_id")
    assert "repeats the key" in front.load(february + "1,rug,6\n")
    assert "an empty one clears" in front.load("customer_id,item\n1,rug\n")
    assert front.stored("stock") == [5, None]
    assert not front.load("customer_id,item,stock\n1,rug,\n")
    front.client.release_collection("orders")
    assert "cannot be read" in front.load("customer_id,item\n1,rug\n")
    front.client.load_collection("orders")
    front.client.create_partition("orders", "old")
    front.client.insert("orders", [{"customer_id": 3, "item": "mat", "no_vector": [0, 0]}], partition_name="old")
    assert "named partition" in front.load("customer_id,item,stock\n3,rug,1\n")
    assert front.stored("item") == ["rug", "lamp", "mat"] and front.stored("stock") == [None] * 3


@pytest.mark.slow
@pytest.mark.extended
def test_an_empty_column_clears_a_remark(front: FrontEnd) -> None:
    assert not front.load("id,item,\n1,kettle,count\n2,lamp,\n")
    assert "values in column_3" in front.load("id,item\n1,kettle\n")
    assert not front.load("id,item,column_3\n1,kettle,\n")
    assert front.stored("column_3") == [None, None]


@pytest.mark.slow
@pytest.mark.extended
def test_row_numbers_and_dynamic_keys(front: FrontEnd) -> None:
    front.client.create_collection("orders", dimension=8)
    front.client.add_collection_field("orders", "rank", DataType.INT64, nullable=True, default_value=3)
    front.client.insert("orders", [{"id": 0, "vector": [1] * 8, "shelf": 7, "none": None}])
    np.save(matrix := io.BytesIO(), np.ones((2, 8), np.float32))
    assert "only numbers" in front.load(matrix.getvalue(), "orders.npy")
    assert "values in shelf, for" in front.load(matrix.getvalue(), "orders.npy", key="id")
    assert not front.load(f'id,vector,shelf\n0,"{[2] * 8}",\n') and front.stored("shelf") == [None]


@pytest.mark.slow
@pytest.mark.extended
def test_only_a_person_confirms_a_guessed_encoding(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = "id,text\n1,Привет это обычный русский текст о чайнике и его очистке\n".encode("cp1251")
    words = ("import", str(save(tmp_path, content, "russian.csv")), "--to", server.uri, "--no-wait")
    assert re.search("Привет.* pass --encoding cp1251", fails(capsys, *words, "--yes"))
    assert rest(server.uri, "elanus/files/propose", upload("a.csv", content))["guessedEncoding"] == "cp1251"
    assert 'encoding "cp1251"' in send(server.uri, "/elanus/files/import", upload("a.csv", content)).json["message"]
    monkeypatch.setattr("sys.stdin", answer := io.StringIO("y\n"))
    monkeypatch.setattr(answer, "isatty", lambda: True)
    assert "read as cp1251" in run(capsys, *words)[1]
    assert client.get("russian", 1, consistency_level="Strong")[0]["text"].startswith("Привет")


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("ending", ["jsonl", "parquet", "csv"])
def test_an_export_restores_a_hidden_key(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: Any, ending: str
) -> None:
    client.create_collection(name := f"hiding_{ending}", dimension=2, consistency_level="Strong")
    client.insert(name, [{"id": 1, "vector": [1, 2], "color": "red"}])
    client.add_collection_field(name, "color", DataType.VARCHAR, max_length=9, nullable=True)
    run(capsys, "export", name, path := str(tmp_path / f"{name}.{ending}"), "--from", server.uri)
    client.delete(name, ids=[1])
    run(capsys, "import", path, "--to", server.uri, "--yes", "--no-wait")
    assert client.query(name, '$meta["color"] == "red"', ["color"]) == [{"id": 1, "color": None}]
