"""`elanus import` and `elanus export` against a real server."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from pymilvus import MilvusClient

from elanus.app.cli import main
from elanus.exchange.schema.analyzer_choice import ANALYZERS
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow
FILMS = """id;Title;Year;Rating;Comment
1;Alien;1979;8,5;In space no one hears you scream
2;Brazil;1985;7,9;=SUM(A1)
3;Ran;;8,2;An old lord divides his lands
"""


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[str, str]:
    """Run a command that must succeed, and return its standard output and standard error."""
    main(words)
    output = capsys.readouterr()
    return output.out, output.err


def fails(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    """Run a command that must fail, and return its error."""
    with pytest.raises(SystemExit):
        main(words)
    return capsys.readouterr().err


def rows_in(path: Path) -> list[dict[str, Any]]:
    """Return the objects of a JSON Lines file."""
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.mark.extended
def test_import_and_export(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    films = tmp_path / "films.csv"
    films.write_text(FILMS)
    to, back = ("--to", server.uri), ("--from", server.uri)
    proposed, _ = run(capsys, "import", str(films), *to, "--dry-run")
    assert 'rating = {type = "DOUBLE"' in proposed and not client.has_collection("films")
    assert "pass --yes" in fails(capsys, "import", str(films), *to)
    assert "3 rows are in films" in run(capsys, "import", str(films), *to, "--yes")[1]
    (hits,) = client.search("films", ["lords and lands"], anns_field="words", limit=1, output_fields=["title"])
    assert hits[0]["entity"]["title"] == "Ran"

    assert "3 rows" in run(capsys, "import", str(films), *to, "--yes")[1]
    copies = {ending: tmp_path / f"copy.{ending}" for ending in ("jsonl", "csv", "parquet")}
    for copy in copies.values():
        assert "3 rows are in" in run(capsys, "export", "films", str(copy), *back)[1]
    rows = rows_in(copies["jsonl"])
    assert rows[1] == {"id": 2, "title": "Brazil", "year": 1985, "rating": 7.9, "comment": "=SUM(A1)"}
    assert "'=SUM(A1)" in copies["csv"].read_text("utf-8-sig")
    for ending, copy in copies.items():
        run(capsys, "import", str(copy), *to, "--into", f"from_{ending}", "--yes")
        run(capsys, "export", f"from_{ending}", str(tmp_path / "again.jsonl"), *back)
        assert rows_in(tmp_path / "again.jsonl") == rows, ending

    chosen = tmp_path / "one.jsonl"
    run(capsys, "export", "films", str(chosen), *back, "--filter", "year < 1980", "--columns", "title")
    assert rows_in(chosen) == [{"title": "Alien"}]
    assert "has to end in" in fails(capsys, "export", "films", str(tmp_path / "x.doc"), *back)


def test_bad_rows(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    films, schema, bad = tmp_path / "bad.csv", tmp_path / "bad.toml", tmp_path / "bad_rows.csv"
    films.write_text(FILMS.replace("8,2", "great"))
    proposed, _ = run(capsys, "import", str(films), "--to", server.uri, "--dry-run")
    assert "Rating is text, not numbers: line 4 has 'great'" in proposed
    schema.write_text(proposed.replace('rating = {type = "VARCHAR"', 'rating = {type = "DOUBLE"'))
    command = ("import", str(films), "--to", server.uri, "--schema", str(schema), "--yes")
    assert "line 4, column Rating: not a valid Double: 'great'" in fails(capsys, *command)
    assert not client.has_collection("bad")
    assert "2 rows are in bad" in run(capsys, *command, "--skip-bad", str(bad))[1]
    assert bad.read_text("utf-8-sig").startswith(
        f"\"{films}, line 4, column Rating: not a valid Double: 'great'\",3,Ran,"
    )


def test_into_a_collection_with_a_dynamic_field(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    client.create_collection("quick", dimension=2)
    table = tmp_path / "table.csv"
    table.write_text('ID,vector,colour\n1,"[0.5, 1]",red\n2,"[1, 2]",blue\n')
    run(capsys, "import", str(table), "--to", server.uri, "--into", "quick", "--yes")
    (found,) = client.query("quick", 'colour == "blue"', output_fields=["vector", "colour"], consistency_level="Strong")
    assert (found["id"], found["vector"]) == (2, [1, 2])
    for ending in ("parquet", "csv"):
        copy, made = str(tmp_path / f"copy.{ending}"), f"{ending}_with_more"
        run(capsys, "export", "quick", copy, "--from", server.uri)
        run(capsys, "import", copy, "--to", server.uri, "--into", made, "--yes")
        (found,) = client.query(made, 'colour == "blue"', output_fields=["colour"], consistency_level="Strong")
        assert found == {"id": 2, "colour": "blue"}, ending


def test_migrating_a_whole_server(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Covers the collections of one database and of all databases."""
    films, back = tmp_path / "films.csv", tmp_path / "films.jsonl"
    films.write_text(FILMS)
    other = LocalServer(tmp_path / "other").wait_ready()
    try:
        MilvusClient(other.uri).create_database("cinema")
        run(capsys, "import", str(films), "--to", other.uri, "--database", "cinema", "--yes")
        run(capsys, "import", str(films), "--to", other.uri, "--into", "whole_server", "--yes")
        copy = ("import", other.uri, "--to", server.uri, "--yes")
        assert run(capsys, *copy, "--database", "cinema")[1] == "3 rows are in cinema.films.\n"
        run(capsys, "export", "films", str(back), "--from", server.uri, "--database", "cinema")
        assert [row["title"] for row in rows_in(back)] == ["Alien", "Brazil", "Ran"]
        assert not client.has_collection("whole_server")

        MilvusClient(server.uri, db_name="cinema").drop_collection("films")
        message = run(capsys, *copy)[1]
        assert sorted(message.splitlines()) == ["3 rows are in cinema.films.", "3 rows are in whole_server."]
    finally:
        other.kill()


def test_bad_vectors_are_reported_before_anything_is_written(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path, bad = tmp_path / "chunks.csv", tmp_path / "bad.csv"
    path.write_text('id,embedding\n1,"[1, 2]"\n2,\n3,"[3, 4]"\n4,"[nan, 1]"\n')
    assert "line 3, column embedding" in run(capsys, "import", str(path), "--to", server.uri, "--dry-run")[1]
    for target in (server.uri, str(tmp_path / "new.db")):
        assert "line 5, column embedding" in fails(capsys, "import", str(path), "--to", target, "--yes")
    assert not client.has_collection("chunks") and not (tmp_path / "new.db").exists()
    run(capsys, "import", str(path), "--to", server.uri, "--yes", "--skip-bad", str(bad), "--metric", "L2")
    assert [row["id"] for row in client.query("chunks", "id > 0", consistency_level="Strong")] == [1, 3]
    assert len(bad.read_text().splitlines()) == 2
    assert client.describe_index("chunks", "embedding")["metric_type"] == "L2"


def test_the_preview_checks_required_fields(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    client.create_collection("pictures", dimension=2, vector_field_name="picture")
    path = tmp_path / "pictures.csv"
    path.write_text("id,body\n1,first note\n")
    assert "pictures requires picture" in fails(capsys, "import", str(path), "--to", server.uri, "--dry-run")
    path.write_text('id,embedding\n1,"[1, 2]"\n')
    assert 'from = "embedding"' in run(capsys, "import", str(path), "--to", server.uri, "--yes")[0]
    assert client.get("pictures", 1, consistency_level="Strong")[0]["picture"] == [1, 2]


@pytest.mark.parametrize(
    ("name", "options", "text", "query"),
    [
        ("english", (), "A shark attacks the town", "sharks"),
        ("chinese", (), "一条鲨鱼袭击了海滨小镇", "鲨鱼"),
        ("german", ("--analyzer", "german"), "Haie, Katzen", "katze"),
    ],
)
def test_words_are_found_with_the_named_analyzer(
    server: LocalServer,
    client: MilvusClient,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    name: str,
    options: tuple[str, ...],
    text: str,
    query: str,
) -> None:
    path = tmp_path / f"{name}.csv"
    path.write_text(f'id,plot\n1,"{text}"\n2,x\n', encoding="utf-8")
    shown, _ = run(capsys, "import", str(path), "--to", server.uri, "--yes", "--words", "plot", *options)
    assert f"uses the {name} analyzer" in shown
    (hits,) = client.search(name, [query], filter=f'text_match(plot, "{query}")', consistency_level="Strong")
    assert [hit["id"] for hit in hits] == [1]


def test_every_offered_analyzer_works(client: MilvusClient) -> None:
    for name in ANALYZERS.keys() - {"korean"}:  # Its dictionary cannot be installed beside the Japanese one.
        assert client.run_analyzer("Linux!", ANALYZERS[name]).tokens == ["linux"], name
