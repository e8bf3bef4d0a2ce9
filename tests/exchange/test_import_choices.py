"""What an import chooses, words and refuses before it calls a server."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import msgspec
import openpyxl
import pytest

from elanus.app.cli import main, parser
from elanus.app.library_reporter import spell_argument
from elanus.console import worker
from elanus.console.import_job import ImportJob
from elanus.exchange.client import MilvusServer, refuse
from elanus.exchange.documents import parser_process
from elanus.exchange.documents.extraction import read_document
from elanus.exchange.documents.listing import scan_documents
from elanus.exchange.notes import Advice, Note, Option, word
from elanus.exchange.schema.analyzer_choice import analyzer_parameters, are_hashes, is_foreign, should_fold_accents
from elanus.exchange.schema.proposal_toml import read_proposal
from elanus.exchange.tables import resending
from elanus.exchange.tables.new_collection import text_search_parameters
from elanus.text.analyzer import make_analyzer
from elanus.wire.console.protocol import WorkerReply, WorkerRequest
from tests.exchange.test_commands import fails, run

SECRET = "sk-s3cret"


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (["Это чайник для заварки"], True),
        (["绿茶茶壶"], True),
        (["Der Fehler bedeutet, dass das Gerät ohne Wasser ist"], True),
        (["Czajnik służy do gotowania wody i można go myć"], True),
        (["Los Angeles", "Las Vegas", "Ludwig van Beethoven", "Rio de Janeiro", "Leonardo da Vinci"], False),
        (["Amélie", "Léon", "Goiânia", "Die Hard"], False),
        (["The café serves crème brûlée to the guests with a view of the sea"], False),
        (["TR-3197", "kettle steel 1.7l"], False),
        (["Frying pan non stick", "Paper towels 6 per pack", "Smith et al"], False),
        (["iced café", "jalapeño poppers", "potato purée"], False),
        ([], False),
    ],
)
def test_only_evidence_makes_a_table_foreign(texts: list[str], expected: bool) -> None:
    assert is_foreign(texts) == expected


def test_accents_stay_where_most_words_have_one() -> None:
    assert should_fold_accents(["Goiânia do Norte"]) and should_fold_accents([])
    assert not should_fold_accents(["Ấm đun nước dùng để pha trà"])


@pytest.mark.parametrize(
    ("language", "words"),
    [
        ("french", "installée installer installé"),
        ("french", "Amélie amelie"),
        ("portuguese", "informação informações"),
        ("portuguese", "Goiânia goiania"),
        ("spanish", "García garcia"),
        ("english", "Beyoncé beyonce"),
    ],
)
def test_folding_keeps_the_forms_of_a_word_together(language: str, words: str) -> None:
    analyzer = make_analyzer(analyzer_parameters(language, folds_accents=True))
    assert len(set(analyzer.terms(words))) == 1


def test_hashes_are_no_codes() -> None:
    for value in (
        "550e8400-e29b-41d4-a716-446655440000",
        "sha1:2fd4e1c67a2d28fced849ee1",
        "01ARZ3NDEKTSV4RRFFQ69G5FAV",
    ):
        assert are_hashes([value]), value
    for value in (
        "TR-3197",
        "1HGCM82633A004352",
        "DE89370400440532013000",
        "4000123456789010",
        "acid-arrow-level-2-spell",
    ):
        assert not are_hashes([value]), value


def test_dry_run_records_the_choices_and_an_older_file_keeps_its_meaning(tmp_path: Path, capsys: Any) -> None:
    (path := tmp_path / "goods.csv").write_text("id,text\n1,Это чайник для заварки чая\n", encoding="utf-8")
    words = ("import", str(path), "--to", str(tmp_path / "new.db"), "--dry-run", "--embed", "text", "--words", "text")
    plan = run(capsys, *words)[0]
    assert "multilingual" in read_proposal(plan).model
    assert "asciifolding" in text_search_parameters(read_proposal(plan), "text")["analyzer_params"]["filter"]
    for unfolded in (plan.replace("fold_accents = true", ""), run(capsys, *words, "--analyzer", "russian")[0]):
        assert (
            "asciifolding" not in text_search_parameters(read_proposal(unfolded), "text")["analyzer_params"]["filter"]
        )
    hosted = read_proposal(run(capsys, *words, "--model", '{"provider": "openai", "dim": 8, "search_prompt": "q"}')[0])
    assert hosted.model_parameters == {"provider": "openai", "dim": "8", "search_prompt": "q", "apply_prompts": "true"}


@pytest.mark.parametrize(
    "member",
    [f'"api_key": "{SECRET}"', f'"url": "http://ann:{SECRET}@host/v1"', f'"url": "http://host/v1?key={SECRET}"'],
)
def test_a_key_in_the_model_is_refused_unseen(member: str, tmp_path: Path, capsys: Any) -> None:
    model = f'{{"provider": "openai", {member}}}'
    error = fails(capsys, "import", str(tmp_path), "--to", str(tmp_path / "new.db"), "--model", model)
    assert SECRET not in error and "credential" in error and "MILVUS_OPENAI_API_KEY" in error
    assert SECRET not in fails(capsys, "import", str(tmp_path), "--to", str(tmp_path / "new.db"), "--model", model[:-1])


def test_each_front_end_words_a_note_itself() -> None:
    note = Note("--words is {text}", Advice("; pass ", Option("words", "a b")), Advice(" or ", Option("skip_bad")))
    assert note == "--words is {text}; pass --words 'a b' or --skip-bad"
    assert word(Note("so: ", note), spell_argument) == 'so: --words is {text}; pass words="a b"'


def test_first_commands(capsys: Any) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["help", "import"])
    assert "--delete-others" in capsys.readouterr().out
    assert "did you mean drop?" in fails(capsys, "delete")
    assert fails(capsys, "search", "films", "shark").startswith("elanus search: error: the following arguments")
    assert parser().parse_args(["serve", "my.db"]) == parser().parse_args(["serve", "--data", "my.db"])


def test_include_reads_workbooks_and_the_hidden_files_that_it_names(tmp_path: Path) -> None:
    for name in ("a.md", ".env", ".github/ci.yml", ".github/.token", ".git/b.md"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("x")
    book = openpyxl.Workbook()
    book.create_sheet("Food").append(["quince jelly", "cellar"])
    book.save(tmp_path / "stock.xlsx")
    assert scan_documents(str(tmp_path), None).paths == ["a.md"]
    listed = scan_documents(str(tmp_path), None, include=["*.xlsx", ".github/**", ".*"])
    assert listed.paths == [".github/ci.yml", "a.md", "stock.xlsx"]
    assert scan_documents(str(tmp_path), None, include=["*.yml", "!/.github/other.yml"]).paths == ["a.md"]
    sections = read_document(tmp_path / "stock.xlsx").sections
    assert any("quince" in line.text for section in sections for line in section.lines)


@pytest.mark.parametrize(
    ("is_elanus", "is_idempotent", "code", "is_resent"),
    [(True, False, 2, True), (False, True, 2, True), (False, False, 2, False), (True, True, 5, False)],
)
def test_resending_is_safe_and_ends(
    is_elanus: bool, is_idempotent: bool, code: int, is_resent: bool, monkeypatch: Any
) -> None:
    pauses: list[float] = []
    clock = argparse.Namespace(monotonic=lambda: sum(pauses), sleep=pauses.append)
    monkeypatch.setattr(resending, "time", clock)
    monkeypatch.setattr(MilvusServer, "is_elanus", lambda _: is_elanus)
    server = resending.ResendingServer(argparse.Namespace(_get_connection=None), None)
    with pytest.raises(Exception, match="down"):
        server.resend(lambda: refuse(code, "down"), is_idempotent=is_idempotent)
    assert resending.RESEND_S <= sum(pauses) < 2 * resending.RESEND_S if is_resent else not pauses


def test_errors_with_options_cross_process_borders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    body = {"fileName": "a.csv", "content": b"id;day\n1;01/02/2024\n"}
    request = msgspec.msgpack.encode(WorkerRequest("read_file", (body, None, True)))
    reply = msgspec.msgpack.decode(worker.respond(ImportJob(tmp_path), request), type=WorkerReply)
    assert reply.refusal.endswith('Pass dates "day-first" or dates "month-first"')
    Path("a.txt").write_bytes("é\n".encode() * 20 + "é\n".encode("cp1252"))
    response = parser_process._respond(msgspec.msgpack.encode((b"a.txt", "")))
    assert "other lines are" in parser_process._RESPONSE.decode(response).describe()
