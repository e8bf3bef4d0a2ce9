"""A collection follows its table: the counts of an import, `--key`, `--delete-others`, and a moody model server."""

from __future__ import annotations

import json
import random
import re
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pymilvus import MilvusClient

from elanus.app.cli import main
from elanus.exchange import writing
from elanus.exchange.client import MilvusServer, refuse
from elanus.exchange.tables import resending, stored_rows
from elanus.exchange.tables.table_import import TableImport
from tests.exchange.test_commands import fails, run
from tests.exchange.test_workbooks import save, spoil_styles
from tests.support.model_servers import OPENAI, Fault, ModelServer, serving
from tests.support.servers import LocalServer

pytestmark = [pytest.mark.slow, pytest.mark.extended]
COUNTS = re.compile(r"([\d,]+) rows are in goods, .*: (\d+) added, (\d+) replaced, (\d+) (?:left|deleted)\.")


class Goods:
    """Imports `goods.csv` into a server."""

    def __init__(self, uri: str, client: MilvusClient, capsys: Any) -> None:
        self.uri, self.client, self.capsys = uri, client, capsys
        client.drop_collection("goods")

    def words(self, lines: list[str], *flags: str) -> list[str]:
        Path("goods.csv").write_text("\n".join(lines) + "\n", encoding="utf-8")
        return ["import", "goods.csv", "--to", self.uri, "--yes", "--no-wait", *flags]

    def load(self, lines: list[str], *flags: str) -> str:
        return "".join(run(self.capsys, *self.words(lines, *flags)))

    def refuse(self, lines: list[str], *flags: str) -> str:
        return fails(self.capsys, *self.words(lines, *flags))

    def stored(self, *fields: str) -> list[str]:
        rows = self.client.query("goods", "", list(fields), limit=9999, consistency_level="Strong")
        assert self.client.query("goods", "", ["count(*)"], consistency_level="Strong")[0]["count(*)"] == len(rows)
        return sorted(",".join(str(row[name]) for name in fields) for row in rows)


@pytest.fixture
def goods(server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: Any, monkeypatch: Any) -> Goods:
    monkeypatch.chdir(tmp_path)
    return Goods(server.uri, client, capsys)


class Killed(BaseException):
    """Ends a command as a signal would, with no handler of errors."""


def interfere(patch: pytest.MonkeyPatch, before_call: Callable[[str], None]) -> None:
    """Call a function before each call by which an import changes the server."""

    def wrap(owner: type, name: str) -> None:
        original = getattr(owner, name)

        def call(self: Any, *arguments: Any, **options: Any) -> Any:
            method = arguments[0] if owner is MilvusServer else name
            if owner is not MilvusServer or method in ("Insert", "Upsert", "Delete"):
                before_call(method)
            return original(self, *arguments, **options)

        patch.setattr(owner, name, call)

    wrap(MilvusServer, "_invoke")
    wrap(MilvusClient, "create_index")
    wrap(MilvusClient, "load_collection")


def follow_edits(goods: Goods, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Edit a table at random, kill some of its imports, and let a second writer add rows during the others."""
    chance, key = random.Random(seed), ("id", "code", "number")[seed % 3]
    flags = ("--delete-others", *(("--key", key) if key == "code" else ()))
    monkeypatch.setattr(writing, "REQUEST_ROWS_MAX", 5)
    monkeypatch.setattr(stored_rows, "KEYS_PER_REQUEST_MAX", 3)
    monkeypatch.setattr(stored_rows, "COMPARED_KEYS_MIN", 4)
    prefix = "é" if key == "code" else ""

    def edit() -> list[str]:
        return [
            f"{prefix}{number},{chance.randrange(2, 5)}" for number in chance.sample(range(30), chance.randint(2, 14))
        ]

    def table(rows: list[str]) -> list[str]:
        return [f"{key},price,vector", *(f'{row},"[1, 2]"' for row in rows)]

    for round_ in range(3):
        calls = iter(range(chance.randrange(2 if round_ == 0 and seed % 2 else 8)))

        def kill(method: str, calls: Iterator[int] = calls) -> None:
            if next(calls, None) is None:
                raise Killed

        with monkeypatch.context() as patch, suppress(Killed):
            interfere(patch, kill)
            main(goods.words(table(edit()), *flags))
        is_loaded = goods.client.get_load_state("goods")["state"].name == "Loaded"
        before, rows, foreign = goods.stored(key) if is_loaded else [], edit(), []

        def add_row(method: str, foreign: list[str] = foreign, number: int = 100 + round_) -> None:
            if method in ("Insert", "Upsert") and not foreign:
                foreign.append(f"{prefix}{number},9")
                goods.client.insert(
                    "goods", [{key: f"{prefix}{number}" if prefix else number, "price": 9, "vector": [1, 2]}]
                )

        goods.capsys.readouterr()
        with monkeypatch.context() as patch:
            interfere(patch, add_row)
            output = goods.load(table(rows), *flags)
        assert goods.stored(key, "price") == sorted(rows + foreign)
        replaced = 0 if key == "number" else len({row.split(",")[0] for row in rows} & set(before))
        expected = (len(rows) + 1, len(rows) - replaced, replaced, len(before) - replaced)
        assert tuple(map(int, COUNTS.findall(output)[0])) == expected
        assert f"adds {expected[1]} row" in output and f"replaces {replaced} and deletes {expected[3]}" in output


@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(24))
def test_delete_others_leaves_exactly_the_rows_of_the_file(goods: Goods, seed: int, monkeypatch: Any) -> None:
    follow_edits(goods, seed, monkeypatch)


def test_import_counts_what_it_does(goods: Goods, monkeypatch: pytest.MonkeyPatch) -> None:
    goods.load(["id,price", "1,5", "2,6", "3,7"])
    assert "1 row repeats the key id of another, such as 4" in goods.refuse(["id,price", "3,8", "4,8", "4,9"])
    edited = ["id,price", "3,8", "4,9"]
    assert "# the import adds 1 row, replaces 1 and leaves 2" in goods.load(edited, "--dry-run")
    with monkeypatch.context() as patch:
        patch.setattr("elanus.app.commands.terminal.ask", lambda question, _: print(question))
        output = run(goods.capsys, *(word for word in goods.words(edited) if word != "--yes"))[0]
    assert "which adds 1 row, replaces 1 and leaves 2?" in output
    output = goods.load(edited)
    assert COUNTS.findall(output) == [("4", "1", "1", "2")]
    assert goods.stored("id", "price") == ["1,5", "2,6", "3,8", "4,9"]
    goods.client.release_collection("goods")
    output = goods.load(edited)
    assert "2 rows are written to goods" in output and "replaces" not in output
    assert "keys of goods cannot be read" in goods.refuse(edited, "--delete-others")


def test_key_is_complete_and_unique(goods: Goods) -> None:
    assert "line 3, column Code: a value is required" in goods.refuse(["Code,price", "a,5", ",6"], "--key", "Code")
    assert "such as 'a'" in goods.refuse(["Code,price", "a,5", "a,6"], "--key", "Code")
    assert "no column sku" in goods.refuse(["Code,price", "a,5"], "--key", "sku")
    assert not goods.client.has_collection("goods")
    for flags in (("--key", "Code"), ("--key", "code"), ()):
        goods.load(["id,Code,price", "1,a,5"], *flags)
    assert goods.stored("code") == ["a"]
    assert "with the key code" in goods.refuse(["id,Code,price", "1,a,5"], "--key", "id")
    goods.client.drop_collection("goods")
    goods.load(["price", "5"])
    assert "--delete-others" in goods.load(["price", "5"])


def test_delete_others_is_refused_where_rows_may_be_missing(goods: Goods, monkeypatch: pytest.MonkeyPatch) -> None:
    goods.load(["id,price", "1,5", "2,6"])
    edited, target = ["id,price", "1,7"], ("--to", goods.uri, "--into", "goods", "--yes", "--delete-others")
    assert "--skip-bad" in goods.refuse(edited, "--delete-others", "--skip-bad", "bad.csv")
    Path("empty.jsonl").write_text("\n")
    assert "empty.jsonl has no rows" in fails(goods.capsys, "import", "goods.csv", "empty.jsonl", *target)
    Path("parts").mkdir()
    Path("parts/a.csv").write_text("id,price\n1,7\n")
    Path("parts/b.csv").touch()
    assert "b.csv" in fails(goods.capsys, "import", "parts", *target)
    assert "is a store" in fails(goods.capsys, "import", goods.uri, *target)
    invoke = MilvusServer._invoke
    with monkeypatch.context() as patch:
        patch.setattr(
            MilvusServer, "_invoke", lambda *call: refuse(3, "denied") if call[1] == "Delete" else invoke(*call)
        )
        assert "rows cannot be deleted" in goods.refuse(edited, "--delete-others")
    assert "--skip-rls" in goods.refuse(edited, "--delete-others", "--principal", "ann")
    goods.client.create_partition("goods", "old")
    assert "partition old" in goods.refuse(edited, "--delete-others")
    assert goods.stored("id", "price") == ["1,5", "2,6"]


@pytest.mark.parametrize("edited", [[2], [1, 2]], ids=["another key", "one more row"])
def test_a_file_that_is_edited_during_its_import_deletes_no_row(
    goods: Goods, monkeypatch: pytest.MonkeyPatch, edited: list[int]
) -> None:
    goods.load(["id,price", "1,5", "2,6"])
    write = TableImport.write

    def edit_first(job: TableImport, *arguments: Any) -> Any:
        Path("goods.csv").write_text("id,price\n2,8\n")
        pq.write_table(pa.table({"id": edited, "price": [7] * len(edited)}), "goods.parquet")
        return write(job, *arguments)

    monkeypatch.setattr(TableImport, "write", edit_first)
    pq.write_table(pa.table({"id": [1], "price": [7]}), "goods.parquet")
    words = ("import", "goods.parquet", "--to", goods.uri, "--yes", "--no-wait", "--delete-others")
    assert "no row was deleted" in fails(goods.capsys, *words)
    assert goods.stored("id") == ["1", "2"]
    goods.load(["id,price", "1,9"], "--delete-others")  # A text file is parsed once, so the checked rows are written.
    assert goods.stored("id", "price") == ["1,9"]


@pytest.mark.parametrize("flags", [(), ("--principal", "ann")])
def test_delete_others_is_refused_if_row_policies_may_hide_rows(goods: Goods, flags: tuple[str, ...]) -> None:
    goods.load(["id,price", "1,5", "2,6"])
    goods.client.alter_collection_properties("goods", {"rls.enabled": "true"})
    assert "may hide some rows; pass --skip-rls" in goods.refuse(["id,price", "1,7"], "--delete-others", *flags)
    rows = goods.client.query("goods", "id > 0", ["price"], skip_rls=True, consistency_level="Strong")
    assert sorted(row["price"] for row in rows) == [5, 6]


def test_a_row_that_looks_like_a_total_keeps_its_stored_row(goods: Goods) -> None:
    goods.load(["name,id,price", "a,1,5", "Total,7,", "b,2,6"])
    assert "looks like a total" in goods.refuse(["name,id,price", "a,1,5", "Total,7,"], "--delete-others")
    assert goods.stored("id") == ["1", "2", "7"]
    goods.client.drop_collection("goods")
    goods.load(["id,name,price", "a,tea,5", "Total,oil,", "b,jam,6"])
    assert "replaces 2 and deletes 1" in goods.load(["id,name,price", "a,tea,5", "Total,oil,"], "--delete-others")


@pytest.mark.parametrize("separator", [",", "\t"])
def test_stray_quotes_delete_no_row(goods: Goods, separator: str) -> None:
    def table(joined_count: int) -> list[str]:
        quotes = {2: '"name 2', joined_count + 2: 'name"'} if joined_count else {}
        rows = (f"{key},{quotes.get(key, 'a name')},5" for key in range(30))
        return [line.replace(",", separator) for line in ("id,name,price", *rows)]

    goods.load(table(0))
    refusal = goods.refuse(table(11), "--delete-others")
    assert "delete 11 of 30 rows" in refusal and "line 4 has a quoted value with 10 lines" in refusal
    assert "look like rows" in goods.load(table(11)) and len(goods.stored("id")) == 30
    assert "deletes 10" in goods.load(table(10), "--delete-others")
    assert "deletes 0" in goods.load([*table(0), *(f"9{line}" for line in table(11)[3:15])], "--delete-others")


def test_a_workbook_deletes_no_rows_on_a_guess(goods: Goods) -> None:
    def words(current: range, archive: range, *flags: str) -> list[str]:
        sheets = {"Current": current, "Archive": archive}
        save("goods.xlsx", {name: [["id", "name"], *([key, "tea"] for key in keys)] for name, keys in sheets.items()})
        return ["import", "goods.xlsx", "--to", goods.uri, "--yes", "--no-wait", "--delete-others", *flags]

    run(goods.capsys, *words(range(27), range(100, 105), "--sheet", "Current"))
    for current, archive in ((range(26), range(100, 101)), (range(27), range(100, 140))):
        assert "Name one, as in --sheet" in fails(goods.capsys, *words(current, archive))
    assert len(goods.stored("id")) == 27
    run(goods.capsys, *words(range(5), range(100, 140), "--sheet", "Current"))

    command = words(range(6), range(0), "--sheet", "Current")
    spoil_styles("goods.xlsx")
    run(goods.capsys, *command)
    words(range(5), range(0))
    spoil_styles("goods.xlsx")
    assert "save it again" in fails(goods.capsys, *command) and len(goods.stored("id")) == 6


def test_printed_commands_undo_a_delete_and_a_drop(goods: Goods) -> None:
    def undo(output: str) -> None:
        main(re.findall(r"elanus (fork .*)", output)[0].split())

    source = ("--from", goods.uri)
    goods.client.drop_collection("goods_before")
    goods.load(["id,price", "1,5", "2,6"])
    undo(goods.load(["id,price", "1,7"], "--delete-others"))
    listed = json.loads(run(goods.capsys, "list", *source, "--json")[0].partition("\n")[2])
    assert {"name": "goods", "rowCount": 1} in listed and {"name": "goods_before", "rowCount": 2} in listed
    refusal = fails(goods.capsys, "drop", "goods", *source)
    assert "cannot be undone" in refusal and "pass --yes to drop goods with its 1 row" in refusal
    assert "did you mean goods" in fails(goods.capsys, "drop", "gods", *source, "-y")
    goods.client.alter_collection_properties("goods", {"history.seconds": 600})
    output = run(goods.capsys, "drop", "goods", *source, "-y")[1]
    assert not goods.client.has_collection("goods")
    undo(output)
    goods.client.load_collection("goods")
    assert goods.stored("id", "price") == ["1,7"]


def test_rows_are_found_by_codes_and_without_accents(goods: Goods) -> None:
    rows = [
        "TR-3197,Zoé Lee,,9f86d081884c7d659a2f",
        "TR-3198,,881020M,60303ae22b998861bce3",
        "TR-3199,Al,007,fd61a03af4f77d870fc2",
    ]
    output = goods.load(["id,name,sku,digest", *rows])
    assert (
        'extra_words = {name = ["id", "sku"]}' in output and "fold_accents = true" in output and "no_vector" in output
    )
    for words, key in (("TR-3199", "TR-3199"), ("zoe", "TR-3197"), ("881020M", "TR-3198")):
        assert goods.client.search("goods", [words], anns_field="words", limit=1)[0][0]["id"] == key
    assert "TR-3198,None" in goods.stored("id", "name")
    goods.load(["id,name,sku,digest", *rows], "--analyzer", re.findall(r'analyzer = "(\w+)"', output)[0])


class Picky(ModelServer):
    """Refuses each request that has a text with the word `long`."""

    def answer(self, path: str, headers: dict[str, str], body: Any) -> Fault:
        if any("long" in text for text in body["input"]):
            return Fault(400, json.dumps({"error": {"message": "too many tokens"}}))
        return super().answer(path, headers, body)

    def take_texts(self) -> list[str]:
        calls, self.calls = self.calls, []
        return [text for call in calls for text in call.body["input"]]


def test_model_server(serve: Callable[..., LocalServer], tmp_path: Path, capsys: Any, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(resending, "PAUSE_S", 0.01)
    with closing(Picky(OPENAI)) as model, serving(OPENAI) as unlisted:
        server = serve("--set", f"models.addresses={model.origin}")
        with closing(MilvusClient(server.uri)) as client:
            goods = Goods(server.uri, client, capsys)

            def flags(**more: str) -> tuple[str, ...]:
                given = {
                    "provider": "openai",
                    "url": f"{model.origin}/v1",
                    "model_name": "m",
                    "ingestion_prompt": "d: ",
                }
                return "--embed", "text", "--model", json.dumps(given | more)

            lines = ["id,text,embedding", "1,tea,a", "2,jam,b", "3,oil,c"]
            assert f"--set models.addresses={unlisted.origin}" in goods.refuse(lines, *flags(url=unlisted.origin))
            assert f"sends the texts to {model.origin}/v1" in goods.load(lines, *flags())
            assert "d: tea" in model.take_texts()
            assert "ingestion_prompt = 'd: '" in goods.refuse(lines, *flags(ingestion_prompt="e: "))

            lines = ["id,text,embedding", "1,tea,d", "2,figs,e", "4,rum,f"]
            output = goods.load(lines, *flags(), "--delete-others")
            assert "Kept the stored vectors of 1 row" in output and "once without --delete-others" in output
            assert sorted(model.take_texts()) == ["d: figs", "d: rum"]
            assert goods.stored("id", "embedding") == ["1,d", "2,e", "4,f"]
            assert client.search("goods", ["d: tea"], limit=1)[0][0]["distance"] > 0.999

            model.faults.append(Fault(200, "a gateway's page"))
            output = goods.load(lines)
            assert "Waiting to send a request again" in output and model.origin in output
            assert "d: tea" in model.take_texts()

            lines = ["id,text,embedding", "1,long,g", "5,,h", "6,salt,i", "7,too long,j"]
            output = goods.load(lines, "--skip-bad", "bad.csv")
            assert COUNTS.findall(output) == [("4", "1", "0", "3")]
            assert sorted(re.findall(r"line (\d)", Path("bad.csv").read_text())) == ["2", "3", "5"]
            assert "too many tokens" in goods.refuse([lines[0], "8,long,k", "9,ale,l"])
            assert "refused every row" in goods.refuse([lines[0], "8,long,k", "9,longer,l"], "--skip-bad", "bad.csv")
            assert goods.stored("id") == ["1", "2", "4", "6"]
