"""The pages, corrections, highlights and scores of `elanus.search_text`, and the corrections of `elanus search`."""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pymilvus import MilvusClient
from tools.tiny_models import WORDS, write_lookup

import elanus
from tests.exchange.test_commands import fails, run
from tests.support.releases import COMMIT_0_8, previous_release
from tests.support.servers import LocalServer

pytestmark = [pytest.mark.slow, pytest.mark.extended]

MARKUP = "<em>A</em> \ue000kestrel\ue001 & <b>hawks</b> hunt"
FILLERS = [word for word in WORDS if word.isalpha()]
ROWS = [
    {"id": 0, "text": MARKUP},
    *({"id": key, "text": f"{'falcon' * (key % 2)} {FILLERS[key % len(FILLERS)]} {key % 7}"} for key in range(1, 200)),
]


def fill(client: MilvusClient, model: Path) -> None:
    elanus.import_table(client, "words", ROWS, words="text", progress=False)
    elanus.import_table(client, "both", ROWS, words="text", embed="text", model=str(model), progress=False)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_lookup(directory := tmp_path_factory.mktemp("models") / "model")
    return directory


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    started = LocalServer(tmp_path_factory.mktemp("texts"))
    yield started.wait_ready()
    started.kill()


@pytest.fixture(scope="module")
def client(server: LocalServer, model: Path) -> Iterator[MilvusClient]:
    with closing(MilvusClient(server.uri)) as client:
        fill(client, model)
        yield client


class WithoutFusion:
    """A client whose server refuses min-max fusion, as Milvus does. It may also ignore highlighters."""

    def __init__(self, client: MilvusClient, *, highlights: bool = True) -> None:
        self._client, self._highlights = client, highlights

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def search(self, *arguments: Any, **options: Any) -> Any:
        return self._client.search(*arguments, **options | ({} if self._highlights else {"highlighter": None}))

    def hybrid_search(self, *_: Any, **__: Any) -> Any:
        raise elanus.ElanusError("norm_score should be bool")


@pytest.fixture(params=["pymilvus", "elanus", "without fusion"])
def fusing(request: pytest.FixtureRequest, server: LocalServer, client: MilvusClient) -> Iterator[Any]:
    with closing(elanus.connect(server.uri)) as fast:
        yield {"pymilvus": client, "elanus": fast, "without fusion": WithoutFusion(client)}[request.param]


def list_candidates(client: MilvusClient, text: str, field: str, limit: int = 50) -> dict[int, float]:
    return {hit.id: hit.distance for hit in client.search("both", [text], anns_field=field, limit=limit)[0]}


@pytest.mark.parametrize("limit", [7, 60])
def test_pages_run_through_all_fused_hits_once(client: MilvusClient, fusing: Any, limit: int) -> None:
    search = partial(elanus.search_text, fusing, "both", "falcon 3", limit=limit)
    rows = [row for offset in range(0, 130, limit) for row in search(offset=offset)]
    candidates = [list_candidates(client, "falcon 3", field, max(limit, 50)) for field in ("words", "embedding")]
    assert sorted(row["id"] for row in rows) == sorted({*candidates[0], *candidates[1]})
    assert [row["$score"] for row in rows] == sorted((row["$score"] for row in rows), reverse=True)
    assert search(offset=10**6) == []


def test_a_single_search_passes_the_offset_on(client: MilvusClient) -> None:
    search = partial(elanus.search_text, client, "words", "falcon", scores=True)
    page = search(limit=5, offset=70)
    assert page == search(limit=75)[70:] and page[0]["$scores"] == {"words": page[0]["$score"]}
    with pytest.raises(elanus.ElanusError, match="offset is -1"):
        search(offset=-1)


def test_scores_are_each_searchs_own(client: MilvusClient, fusing: Any) -> None:
    rows = elanus.search_text(fusing, "both", "kestrel", limit=20, scores=True)
    own = {field: list_candidates(client, "kestrel", field) for field in ("words", "embedding")}
    assert [row["$scores"] for row in rows] == [{field: own[field].get(row["id"]) for field in own} for row in rows]
    assert rows[0].keys() == {"id", "text", "$score", "$scores"} and rows[-1]["$scores"]["words"] is None


def test_scores_are_computed_if_the_server_leaves_them_out(client: MilvusClient, monkeypatch: Any) -> None:
    search, fuse = partial(elanus.search_text, client, "both", "kestrel", scores=True), client.hybrid_search
    expected = search()
    monkeypatch.setattr(
        client, "hybrid_search", lambda *call, **options: fuse(*call, **options | {"output_fields": ["text"]})
    )
    assert search() == expected


def test_embeddings_get_the_text_as_typed(client: MilvusClient) -> None:
    meant = next(word for word in FILLERS if len(word) >= 5)
    typed = meant[:-2] + meant[-1] + meant[-2]
    rows = elanus.search_text(client, "both", typed, limit=50, correct_typos=True, scores=True)
    own = {"words": list_candidates(client, meant, "words"), "embedding": list_candidates(client, typed, "embedding")}
    assert own["embedding"] != list_candidates(client, meant, "embedding")
    assert [row["$scores"] for row in rows] == [{field: own[field].get(row["id"]) for field in own} for row in rows]
    assert {row["$query"] for row in rows} == {meant}


@pytest.mark.parametrize("collection", ["words", "both"])
def test_stored_text_never_becomes_markup(fusing: Any, collection: str) -> None:
    rows = elanus.search_text(fusing, collection, "hawk", highlight=True, output_fields=[], limit=50)
    parts = [(MARKUP[: MARKUP.index("hawks")], False), ("hawks", True), ("</b> hunt", False)]
    assert {row["id"]: row["$highlights"] for row in rows if row["$highlights"] != {}} == {0: {"text": [parts]}}


def test_a_server_without_highlights_gets_one_warning(client: MilvusClient) -> None:
    with pytest.warns(UserWarning, match="does not highlight") as warned:
        rows = elanus.search_text(WithoutFusion(client, highlights=False), "both", "hawks", highlight=True)
    assert len(warned) == 1 and rows and all(row["$highlights"] == {} for row in rows)


def test_the_command_suggests_and_corrects(server: LocalServer, client: MilvusClient, capsys: Any) -> None:
    search = partial(run, capsys, "search", "words", "--from", server.uri)
    assert 'Did you mean "kestrel"?' in search("kestrle")[1]
    assert search("kestrle", "--json")[0].strip() == "[]"
    assert "Did you mean" not in search("kestrle", "--filter", "id > 0")[1]
    assert search("kestrle", "--correct-typos") == (search("kestrel")[0], 'Searched for "kestrel".\n')
    printed, _ = run(capsys, "search", "both", "kestrle", "--from", server.uri, "--correct-typos", "--json")
    assert json.loads(printed)[0]["$query"] == "kestrel"
    assert (
        json.loads(search("kestrle", "--correct-typos", "--columns", "$query", "--json")[0])[0]["$query"] == "kestrel"
    )
    rows = elanus.search_text(client, "words", "kestrle", output_fields=["$query"], correct_typos=True)
    assert rows[0]["$query"] == "kestrel"
    assert "query=kestrel" in run(capsys, "explain", "both", "kestrle", "--from", server.uri, "--correct-typos")[0]
    assert "BM25" in fails(capsys, "search", "words", "--like", "1", "--from", server.uri, "--correct-typos")


def test_release_0_8_lacks_only_the_correction(tmp_path: Path, model: Path, capsys: Any) -> None:
    package = previous_release(tmp_path / "release", commit=COMMIT_0_8)
    server = LocalServer(tmp_path / "data", prefix=("env", f"PYTHONPATH={package.parent}")).wait_ready()
    try:
        with closing(MilvusClient(server.uri)) as client:
            fill(client, model)
            for collection in ("words", "both"):
                search = partial(elanus.search_text, client, collection, "hawks kestrle", highlight=True, scores=True)
                with warnings.catch_warnings(record=True, category=UserWarning, action="always") as warned:
                    rows = search(correct_typos=True)
                assert ["does not correct typos" in str(one.message) for one in warned] == [True]
                assert rows == [row | {"$query": "hawks kestrle"} for row in search()]
                assert any(row["$highlights"] and row["$scores"]["words"] for row in rows)
                assert search(offset=1, limit=3) == search(limit=4)[1:]
        command = partial(run, capsys, "search", "words", "kestrle", "--from", server.uri)
        assert "Did you mean" not in command()[1] and "does not correct typos" in command("--correct-typos")[1]
    finally:
        server.kill()
