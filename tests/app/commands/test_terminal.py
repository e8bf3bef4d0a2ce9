"""No text of a file, a row or a server acts on the terminal, and tables show it whole."""

from __future__ import annotations

import json
import re
import tomllib
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from pymilvus import MilvusClient

from elanus.app import cli
from elanus.app.commands import terminal
from tests.exchange.test_commands import fails, run
from tests.support.servers import LocalServer, StartRefusedError

CONTROLS = [chr(code) for code in (*range(0x20), *range(0x7F, 0xA0)) if chr(code) != "\n"]
RAW = re.compile("|".join(map(re.escape, CONTROLS)))


def test_only_line_breaks_are_written_as_they_are(capsys: Any) -> None:
    text = f"é{''.join(CONTROLS)}\nb"
    terminal.write_output(json.dumps([text], indent=2, ensure_ascii=False))
    terminal.write_error(text)
    output, error = capsys.readouterr()
    assert not RAW.search(output + error)
    assert json.loads(output) == [text] and error.startswith("é\\u0000") and error.endswith("\\u009f\nb")


def test_no_command_writes_to_a_standard_stream_itself() -> None:
    files = {Path(cli.__file__), *Path(terminal.__file__).parent.glob("*.py")} - {Path(terminal.__file__)}
    direct = re.compile(r"sys\.std(out|err)\.(write|buffer)|(?<![\w.])print\(")
    assert [file.name for file in files if direct.search(file.read_text(encoding="utf-8"))] == []


@pytest.mark.slow
def test_an_error_at_a_servers_start_is_escaped(tmp_path: Path, serve: Any) -> None:
    (taken := tmp_path / "a\x1b[31mb").touch()
    with pytest.raises(StartRefusedError) as refused:
        serve(directory=taken)
    assert "a\\u001b[31mb is a file" in refused.value.args[1] and not RAW.search(refused.value.args[1])


@pytest.mark.slow
@pytest.mark.extended
def test_errors_proposals_and_explanations_are_escaped(tmp_path: Path, serve: Any, capsys: Any) -> None:
    server: LocalServer = serve()
    with closing(MilvusClient(server.uri)) as client:
        client.create_collection("books", dimension=2, consistency_level="Strong")
        client.insert("books", [{"id": 1, "vector": [1, 0], "title": "a\x9b31mb"}])
    column = "a\x1b[31m\x9b0m\x7fb"
    (path := tmp_path / "books.csv").write_text(f"id,{column}\n1,x\n", encoding="utf-8")
    preview = ("import", str(path), "--to", server.uri, "--dry-run")
    why_not = ("why-not", "books", "1", "--vector", "[1, 0]", "--filter", 'title == "x"', "--from", server.uri)
    proposal = run(capsys, *preview, "--into", "others")[0]
    for text in (proposal, fails(capsys, *preview), run(capsys, *why_not)[0], fails(capsys, *preview, "--x\x9b")):
        assert "\\u009b" in text and not RAW.search(text)
    assert column in [field.get("from") for field in tomllib.loads(proposal)["fields"].values()]


def test_columns_align_by_their_width_on_the_terminal() -> None:
    rows = [("黑翅鸢", "1"), ("cafe\u0301", "2"), ("🦉", "3"), ("a\nb", "4")]
    assert terminal.table(("name", "id"), rows).splitlines() == [
        "name    id",
        "黑翅鸢  1",
        "cafe\u0301    2",
        "🦉      3",
        "a\\nb    4",
    ]


@pytest.mark.parametrize(
    "text", ["[bold]kite[/bold] [/] :owl: \\[x]", "a long line " * 100 + "ends"], ids=["markup", "long"]
)
def test_a_cell_is_neither_interpreted_nor_cut(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    assert terminal.table(("text", "id"), [(text, "1")]) == f"{'text':<{len(text)}}  id\n{text}  1\n"


def test_a_table_without_rows_has_no_header() -> None:
    assert terminal.table(("name",), []) == terminal.table((), []) == ""
