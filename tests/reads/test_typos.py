"""`correct_typos` and `$query`, against a reference that compares each word with those of the admitted rows."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import Any

import pyarrow as pa
import pymilvus
import pytest
from pymilvus import (
    AnnSearchRequest,
    DataType,
    Function,
    FunctionType,
    LexicalHighlighter,
    MilvusClient,
    MilvusException,
    RRFRanker,
)

import elanus
from elanus.base.limits import TYPO_CHARACTERS_MAX, TYPO_TEXT_COUNT_MAX
from elanus.text.edit_distance import find_similar_terms
from tests.support.waiting import wait_until
from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.slow
on_one_server = pytest.mark.parametrize("uri", ["standalone"], indirect=True)

ON = {"params": {"correct_typos": True}}
OWNERS = ("ada", "bo", "cy")
ENGLISH = {"type": "english"}
Row = dict[str, Any]


@pytest.fixture(scope="module")
def client(uri: str) -> Iterator[MilvusClient]:
    with closing(MilvusClient(uri)) as client:
        yield client


def create(client: MilvusClient, name: str, analyzers: dict[str, Any], **options: Any) -> None:
    """Create a collection with a BM25 field `NAME_words` for each named text field."""
    schema, indexes = client.create_schema(), client.prepare_index_params()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("owner", DataType.VARCHAR, max_length=9, default_value="")
    for text, analyzer in analyzers.items():
        schema.add_field(text, DataType.VARCHAR, max_length=999, enable_analyzer=True, analyzer_params=analyzer)
        schema.add_field(f"{text}_words", DataType.SPARSE_FLOAT_VECTOR)
        schema.add_function(Function(text, FunctionType.BM25, [text], [f"{text}_words"]))
        indexes.add_index(f"{text}_words", metric_type="BM25")
    client.create_collection(name, schema=schema, index_params=indexes, consistency_level="Strong", **options)


@pytest.fixture(scope="module")
def films(client: MilvusClient) -> str:
    create(client, "films", {"title": {}, "plot": ENGLISH})
    rows = [
        ("Jaws", "Some sharks attack the island."),
        ("Stark", "A shark returns to their harbour."),
        ("Harbor", "Alpha bravo charlie delta foxtrot hotel india juliett november oscar."),
    ]
    client.insert("films", [{"id": key, "title": title, "plot": plot} for key, (title, plot) in enumerate(rows)])
    return "films"


def search_plots(client: MilvusClient, texts: Sequence[str], **options: Any) -> list[Any]:
    options = {"search_params": ON, "output_fields": ["$query"]} | options
    return list(client.search("films", texts, anns_field="plot_words", **options))


def list_corrections(word: str, corpus: Sequence[Row], admitted: Sequence[Row]) -> set[str]:
    """Return the commonest spellings among the admitted rows, or the word if it is in the corpus or has none."""
    counts = Counter(one for row in admitted for one in set(row["text"].split()))
    known = list(counts)
    near = [known[position] for position in find_similar_terms(pa.array(known, pa.large_string()), [word], 1)]
    if not near or any(word in row["text"].split() for row in corpus):
        return {word}
    return {one for one in near if counts[one] == max(map(counts.__getitem__, near))}


@pytest.mark.parametrize(
    ("uri", "seed"),
    [
        ("standalone", 0),
        ("standalone", 1),
        pytest.param("cluster", 2, marks=pytest.mark.extended),
        *(
            pytest.param(uri, seed, marks=[pytest.mark.extended, pytest.mark.soak])
            for uri in ("cluster", "standalone")
            for seed in range(3, 11)
        ),
    ],
    indirect=["uri"],
    scope="module",
)
def test_no_correction_comes_from_a_hidden_or_deleted_row(client: MilvusClient, seed: int) -> None:
    rng, name, is_protected = random.Random(seed), f"drawn_{seed}", bool(seed % 2)
    if is_protected and not hasattr(client, "create_row_policy"):
        pytest.skip(f"pymilvus {pymilvus.__version__} has no row policies")

    def draw_word() -> str:
        return "".join(rng.choices("abc", k=rng.randint(5, 6)))

    properties = {"rls.enabled": "true"} if is_protected else {}
    create(client, name, {"text": {}}, num_shards=1 + (seed + 1) // 2 % 2, properties=properties)
    writer = {"skip_rls": True} if is_protected else {}
    if is_protected:
        client.create_row_policy(name, "own", "permissive", ["search"], using_expr="owner == $current_principal")
    client.create_partition(name, "other")
    # Each row has "all", so that every search has hits. The padding gives the first segments an index file.
    rows = [{"id": key, "owner": rng.choice(OWNERS), "text": f"all {draw_word()} {draw_word()}"} for key in range(240)]
    padding = [{"id": key, "owner": "", "text": "pad"} for key in range(1000, 2100)]
    for part in (rows[:120] + padding, rows[120:]):
        client.insert(name, [row for row in part if row["id"] % 4 or row["id"] >= 1000], **writer)
        client.insert(
            name, [row for row in part if not row["id"] % 4 and row["id"] < 1000], partition_name="other", **writer
        )
        if len(part) > len(padding):
            client.flush(name)
            wait_until(lambda: not client.describe_index(name, "text_words")["pending_index_rows"], "the index")
    deleted = rng.sample(range(len(rows)), 80)
    client.delete(name, ids=deleted, **writer)
    live = [row for row in rows if row["id"] not in deleted]
    keys = list(range(0, len(rows), 5))
    selections: list[tuple[dict[str, Any], Callable[[Row], bool]]] = [
        ({}, lambda row: True),
        ({"filter": "owner != 'bo'"}, lambda row: row["owner"] != "bo"),
        ({"filter": "id < {n}", "filter_params": {"n": 60}}, lambda row: row["id"] < 60),
        ({"filter": f"id in {keys}"}, lambda row: row["id"] in keys),
        ({"partition_names": ["other"]}, lambda row: not row["id"] % 4),
    ]
    who = {"rls_principal": "ada"} if is_protected else {}
    corpus = [row for row in live if row["owner"] == "ada"] if is_protected else live
    changed_count = 0
    for options, admits in selections:
        words = [draw_word() for _ in range(20)]
        texts = [f"all {word}" for word in words]
        found = client.search(name, texts, search_params=ON, output_fields=["$query"], **options, **who)
        searched = [hits[0]["$query"] for hits in found]
        for word, text in zip(words, searched, strict=True):
            assert text.split()[1] in list_corrections(word, corpus, list(filter(admits, corpus))), options
        plain = client.search(name, searched, **options, **who)
        assert [(hits.ids, hits.distances) for hits in found] == [(hits.ids, hits.distances) for hits in plain]
        changed_count += sum(map(str.__ne__, texts, searched))
    assert changed_count >= 10
    client.drop_collection(name)


@on_one_server
def test_known_words_stop_words_and_codes_stay(client: MilvusClient, films: str) -> None:
    texts = ["Shrak atack!", "attacking there", "island shrak2 /shrak shrak.com shrk"]
    assert [hits[0]["$query"] for hits in search_plots(client, texts)] == ["Shark attack!", *texts[1:]]
    assert not search_plots(client, ["shrak"], filter="id > 99")[0]
    for off in ({}, {"params": {"correct_typos": False}}):
        assert [hit["$query"] for hit in search_plots(client, ["shrak island"], search_params=off)[0]] == [
            "shrak island"
        ]


@on_one_server
def test_a_text_has_at_most_eight_corrections(client: MilvusClient, films: str) -> None:
    meant = ["alpha", "bravo", "charlie", "delta", "foxtrot", "hotel", "india", "juliett", "november", "oscar"]
    typed = [word[1] + word[0] + word[2:] for word in meant]
    found = search_plots(client, [" ".join(typed), typed[-1]])
    assert [hits[0]["$query"].split() for hits in found] == [meant[:8] + typed[8:], meant[-1:]]


@on_one_server
def test_a_hybrid_search_corrects_only_what_no_field_has(client: MilvusClient, films: str) -> None:
    text = "stark harbor islnad"
    searches = [AnnSearchRequest([text], "title_words", ON, 5), AnnSearchRequest([text], "plot_words", {}, 5)]
    highlighter = LexicalHighlighter(highlight_search_text=True)
    outputs = ["$query", "$score[1]"]
    (hits,) = client.hybrid_search(films, searches, RRFRanker(), output_fields=outputs, highlighter=highlighter)
    assert {hit["$query"] for hit in hits} == {"stark harbor island"}
    (by_plot,) = (hit for hit in hits if hit["$score[1]"] is not None)
    assert "<em>island</em>" in str(by_plot["highlight"]["plot"])


@on_one_server
def test_a_spelling_may_have_synonyms(client: MilvusClient) -> None:
    synonyms = {"type": "synonym", "synonyms": ["automobile, car"], "expand": True}
    create(client, "cars", {"text": {"tokenizer": "standard", "filter": [synonyms]}})
    client.insert("cars", [{"id": 1, "text": "a car"}])
    assert (
        client.search("cars", ["automoblie"], search_params=ON, output_fields=["$query"])[0][0]["$query"]
        == "automobile"
    )


@on_one_server
def test_rest_facets_explain_and_why_not_use_the_corrected_text(uri: str, films: str) -> None:
    body = {"collectionName": films, "data": ["islnad"], "annsField": "plot_words"}
    rest, params = RestClient(uri.removeprefix("http://")), {"correct_typos": True}
    (hit,) = rest.data("entities/search", **body, searchParams=params, outputFields=["$query", "title"])
    assert (hit["$query"], hit["title"]) == ("island", "Jaws")
    facets = {"fields": ["title"], "size": 3}
    assert "Jaws" in str(rest.data("entities/search", **body, searchParams=params, searchAggregation=facets))
    with closing(elanus.connect(uri)) as client:
        options = {"anns_field": "plot_words", "search_params": ON}
        explained = client.explain(films, ["islnad"], **options)
        assert "query=island" in repr(explained) and explained.profile.named("correct typos")
        assert client.why_not(films, ["islnad"], id=0, **options).cause == "returned"


@on_one_server
def test_refusals(client: MilvusClient, films: str) -> None:
    with pytest.raises(MilvusException, match="an iterator cannot use correct_typos"):
        client.search_iterator(films, ["shrak"], anns_field="plot_words", search_params=ON).next()
    with pytest.raises(MilvusException, match="need a BM25 search"):
        client.search(films, [{1: 1.0}], anns_field="plot_words", search_params=ON)
    with pytest.raises(MilvusException, match="invalid correct_typos"):
        search_plots(client, ["shrak"], search_params={"params": {"correct_typos": "maybe"}})
    for texts in (["shark"] * (TYPO_TEXT_COUNT_MAX + 1), ["s" * (TYPO_CHARACTERS_MAX + 1)]):
        with pytest.raises(MilvusException, match="send fewer or shorter texts"):
            search_plots(client, texts)
