"""BM25 checked against a float64 reference after every step of random histories.

Rows and scores must be the same on one shard or four, in growing or sealed segments, with or without an index.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.base.process.memory_budget import BACKGROUND_SHARE, MemoryBudget
from elanus.index.columns.sparse import SparseVectors
from elanus.index.inverted_index import growing_head, sparse_interim
from elanus.index.inverted_index.growing_postings import GrowingPostings
from elanus.model.columns import Column
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.requests import CreateCollectionRequest, SearchReply, SearchRequest
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import DataType
from elanus.testing.client import STRONG, python_values
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import Client, run

ID = FieldSchema(0, "id", DataType.INT64, is_primary=True)
TEXT = FieldSchema(0, "text", DataType.VARCHAR, type_params={"max_length": "999", "enable_analyzer": "true"})
TERMS = FieldSchema(0, "terms", DataType.SPARSE_FLOAT_VECTOR)
VALUE = FieldSchema(0, "value", DataType.INT64, nullable=True)
BM25 = FunctionSchema(0, "bm25", 1, input_field_names=("text",), output_field_names=("terms",))
NO_QUERIES: dict[str, Any] = {"queries": np.empty((0, 0), np.float32), "query_type": DataType.FLOAT_VECTOR}
WORDS = [*"abcdefghijklmnopqrstuvwxyz"]
MANY = 1100
"""The row count from which a segment gets an index."""


class TextClient(Client):
    """A client of a full-text collection."""

    def __init__(self, world: World) -> None:
        super().__init__(world, fields=(ID, TEXT, VALUE))

    async def create_texts(self, shards: int = 1, **index: str) -> None:
        schema = CollectionSchema(name="c", fields=(*self.fields, TERMS), functions=(BM25,))
        await self.proxy.create_collection(CreateCollectionRequest(schema=schema, shard_count=shards))
        await self.index("terms", {"index_type": "SPARSE_INVERTED_INDEX", "metric_type": "BM25", **index})
        await self.load()

    async def ask(self, *texts: str, limit: int = 5, **more: Any) -> SearchReply:
        params = {"topk": str(limit), "anns_field": "terms", **more.pop("params", {})}
        request = {"queries": np.array(texts, object), "query_type": DataType.VARCHAR} if texts else NO_QUERIES
        return await self.proxy.search(
            SearchRequest(
                collection="c",
                **request,
                params=params,
                consistency=STRONG,
                **more,
            )
        )


def reference(texts: Mapping[int, str], query: str, k1: float = 1.2, b: float = 0.75) -> dict[int, float]:
    """Return the BM25 score of each text that contains a query term, computed from the definition."""
    counts = {key: Counter(text.split()) for key, text in texts.items()}
    mean = sum(len(text.split()) for text in texts.values()) / max(1, len(texts))
    holders = Counter(word for count in counts.values() for word in count)
    found: dict[int, float] = {}
    for key, count in counts.items():
        for word, times in Counter(query.split()).items():
            if count[word]:
                rarity = math.log(1 + (len(texts) - holders[word] + 0.5) / (holders[word] + 0.5))
                length = k1 * (1 - b + b * count.total() / mean)
                found[key] = found.get(key, 0.0) + times * rarity * count[word] * (k1 + 1) / (count[word] + length)
    return found


def check_reply(reply: SearchReply, texts: Mapping[int, str], queries: Sequence[str], limit: int, **how: float) -> None:
    """Assert that the reply holds each query's best texts, in order, with the right scores."""
    keys, start = python_values(reply.keys), 0
    for query, count in zip(queries, reply.counts.tolist(), strict=True):
        known, found = reference(texts, query, **how), keys[start : start + count]
        scores = reply.scores[start : start + count]
        start += count
        assert len(set(found)) == count == min(limit, len(known))
        np.testing.assert_allclose(scores, [known[key] for key in found], rtol=3e-7)
        np.testing.assert_allclose(scores, sorted(known.values(), reverse=True)[:count], rtol=3e-7)


def text_of(rng: np.random.Generator) -> str:
    """Return up to twelve random words, skewed towards the start of the alphabet."""
    positions = np.minimum(rng.exponential(5, rng.integers(0, 13)), 25)
    return " ".join(WORDS[int(position)] for position in positions)


KEYS = st.sets(st.integers(0, 30), min_size=1, max_size=8).map(sorted)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(("insert", "upsert", "delete")), KEYS),
        st.tuples(st.sampled_from(("flush", "compact", "restart", "crash", "reload", "fill", "thin")), st.just([])),
    ),
    min_size=1,
    max_size=12,
)


async def step(world: World, client: TextClient, texts: dict[int, str], what: str, keys: list[int], seed: int) -> None:
    """Apply one step of a history to both the server and the reference."""
    rng = np.random.default_rng(seed)
    match what:
        case "fill":
            keys = list(range(1000, 1000 + MANY))
            what = "upsert"
        case "thin":
            keys, what = [key for key in texts if key % 3 == seed % 3], "delete"
    if what == "insert":
        keys = [key for key in keys if key not in texts]
    if what in ("insert", "upsert") and keys:
        made = {key: text_of(rng) for key in keys}
        rows = [{"id": key, "text": text} for key, text in made.items()]
        await (client.insert(rows) if what == "insert" else client.upsert(rows))
        texts |= made
    elif what == "delete" and keys:
        await client.delete_ids(keys)
        for key in keys:
            texts.pop(key, None)
    elif what == "flush":
        await client.flush()
    elif what == "compact":
        await client.flush()
        await client.compact()
    elif what == "reload":
        await client.release()
        await client.load()
    elif what in ("restart", "crash"):
        await (world.restart() if what == "restart" else world.crash(seed))
        await client.load()


@pytest.mark.extended
@pytest.mark.parametrize("shards", [1, 4])
@settings(max_examples=8, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(steps=STEPS, seed=st.integers(0, 1 << 20))
def test_scores_always_use_collection_wide_statistics(
    shards: int, steps: list[tuple[str, list[int]]], seed: int
) -> None:
    async def scenario(world: World) -> None:
        client, texts = TextClient(world), dict[int, str]()
        await client.create_texts(shards)
        rng = np.random.default_rng(seed)
        for number, (what, keys) in enumerate(steps):
            await step(world, client, texts, what, keys, seed + number)
            queries = [text_of(rng) for _ in range(3)]
            check_reply(await client.ask(*queries), texts, queries, 5)

    with pytest.MonkeyPatch.context() as patch:
        if seed % 2:
            patch.setattr(sparse_interim, "SCAN_US_MIN", 0.0)  # index growing rows immediately
            patch.setattr(growing_head, "BASE_SIZE_MIN", 100)
            patch.setattr(growing_head, "CAPACITY_MIN", 200)
        run(scenario, Options(codec=seed % 3 == 0, query_nodes=1 + seed % 4))


TALES = {
    1: "the fox sees the hound",
    2: "the hound sleeps",
    3: "a fox a fox a fox",
    4: "nothing of that kind",
    5: "",
    6: "hound and fox and hare and goose and gander",
}


@pytest.mark.parametrize("shards", [1, 3])
def test_all_search_variants_use_the_same_scores(shards: int) -> None:
    """Filters and partitions do not change scores; search by id uses the rows' texts; iterators, range search and
    fusion see the same scores.
    """

    async def scenario(world: World) -> None:
        client = TextClient(world)
        await client.create_texts(shards, bm25_k1="1.5", bm25_b="0.5")
        await client.create_partition("p")
        await client.insert([{"id": key, "text": text, "value": key} for key, text in TALES.items() if key % 2])
        await client.flush()
        rows = [{"id": key, "text": text, "value": key} for key, text in TALES.items() if not key % 2]
        await client.insert(rows, partition="p")
        scores = reference(TALES, "fox hound fox", 1.5, 0.5)
        ranked = sorted(scores, key=lambda key: -scores[key])

        async def request(*texts: str, **more: Any) -> dict[int, float]:
            reply = await client.ask(*(texts or ("fox hound fox",)), **more)
            return dict(zip(python_values(reply.keys), reply.scores.tolist(), strict=True))

        def near(found: dict[int, float], keys: Sequence[int]) -> None:
            assert list(found) == list(keys)
            np.testing.assert_allclose(list(found.values()), [scores[key] for key in keys], rtol=3e-7)

        near(await request(), ranked)
        near(await request(filter="value > 1"), [key for key in ranked if key > 1])
        near(await request(partitions=("p",)), [key for key in ranked if not key % 2])
        near(await request(params={"ignore_growing": "true"}), [key for key in ranked if key % 2])
        near(await request(limit=2, params={"offset": "1"}), ranked[1:3])
        edge = (scores[ranked[0]] + scores[ranked[1]]) / 2
        near(await request(params={"params": f'{{"radius": {edge}}}'}), ranked[:1])
        assert await request("of words that nobody uses") == {
            4: pytest.approx(reference(TALES, "of that", 1.5, 0.5)[4])
        }
        assert await request("", "...") == {}
        known = reference(TALES, TALES[2], 1.5, 0.5)
        by_key = await client.ask(ids=Column(np.array([2, 5])))
        assert by_key.counts.tolist() == [len(known), 0]
        np.testing.assert_allclose(by_key.scores, sorted(known.values(), reverse=True), rtol=3e-7)

        pages: list[int] = []
        params = {"iterator": "True", "search_iter_v2": "True", "search_iter_batch_size": "1"}
        for _ in ranked:
            reply = await client.ask("fox hound fox", params=params)
            pages += python_values(reply.keys)
            params |= {"search_iter_id": reply.iterator_token, "search_iter_last_bound": str(reply.iterator_last_bound)}
        assert pages == ranked
        with pytest.raises(BadParameterError, match="please provide varchar/text for BM25 Function based search"):
            await client.search([1.0, 2.0], params={"anns_field": "terms"})
        with pytest.raises(RequestError, match="not allowed to retrieve raw data of field terms"):
            await client.rows(fields=("terms",))
        assert set((await client.rows(fields=("*",)))[0]) == {"id", "text", "value"}

    run(scenario, Options(codec=shards == 3))


def test_analyzer_is_selected_by_language_field() -> None:
    """Each text uses its row's language; a query uses the language given in the search."""
    several = {
        "by_field": "language",
        "analyzers": {"default": {}, "en": {"type": "english"}},
        "alias": {"english": "en"},
    }
    params = {**TEXT.type_params, "multi_analyzer_params": json.dumps(several)}
    language = FieldSchema(0, "language", DataType.VARCHAR, nullable=True, type_params={"max_length": "9"})

    async def scenario(world: World) -> None:
        client = TextClient(world)
        client.fields = (ID, msgspec.structs.replace(TEXT, type_params=params), language)
        await client.create_texts()
        output = ["en", "english", "french", None]
        await client.insert([{"id": key, "text": "running foxes", "language": one} for key, one in enumerate(output)])

        async def found(query: str, **more: str) -> set[int]:
            return set(python_values((await client.ask(query, params=more)).keys))

        assert await found("foxes") == {2, 3}
        assert await found("foxes", analyzer_name="english") == await found("fox") == {0, 1}
        await client.upsert([{"id": 2, "language": "en"}], partial_update=True)
        assert await found("fox") == {0, 1, 2}

    run(scenario)


@pytest.fixture
def appended_counts(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Give the fewest growing rows postings, and record the number of rows of each append."""
    counts, extend = list[int](), GrowingPostings.extended

    def record(postings: GrowingPostings, added: SparseVectors) -> GrowingPostings:
        counts.append(len(added))
        return extend(postings, added)

    monkeypatch.setattr(sparse_interim, "SCAN_US_MIN", 1e-6)
    monkeypatch.setattr(GrowingPostings, "extended", record)
    return counts


def test_rows_are_scanned_while_their_postings_do_not_fit_the_memory(appended_counts: list[int]) -> None:
    async def scenario(world: World) -> None:
        client, texts = TextClient(world), dict[int, str]()
        await client.create_texts()
        await step(world, client, texts, "insert", list(range(100)), 1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MemoryBudget, "free_space", lambda *_: False)
            check_reply(await client.ask("a b"), texts, ["a b"], 5)
        assert not appended_counts
        check_reply(await client.ask("a b"), texts, ["a b"], 5)
        assert appended_counts == [100]

    run(scenario)


@pytest.mark.parametrize(("tail_share", "by_writes", "by_search"), [(0, [20, 4, 2], []), (1e9, [], [26])])
def test_long_tails_are_appended_after_a_write_and_short_ones_by_a_search(
    tail_share: float,
    by_writes: list[int],
    by_search: list[int],
    appended_counts: list[int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sparse_interim, "TAIL_SCAN_SHARE", tail_share)

    async def scenario(world: World) -> None:
        client, texts = TextClient(world), dict[int, str]()
        await client.create_texts()
        await step(world, client, texts, "insert", list(range(100)), 1)
        await client.ask("a")
        for keys in (range(100, 120), range(115, 119), range(120, 122)):
            await step(world, client, texts, "upsert", list(keys), keys.start)
            await world.sleep(0.1)
        assert appended_counts == [100, *by_writes]
        check_reply(await client.ask("a b", "c"), texts, ["a b", "c"], 5)
        assert appended_counts == [100, *by_writes, *by_search]

    run(scenario)


def test_postings_are_built_while_only_background_tasks_wait_for_memory(appended_counts: list[int]) -> None:
    async def scenario(world: World) -> None:
        client, texts = TextClient(world), dict[int, str]()
        await client.create_texts()
        await step(world, client, texts, "insert", list(range(100)), 1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MemoryBudget, "free_space", lambda _budget, _size_bytes, share: share > BACKGROUND_SHARE)
            check_reply(await client.ask("a b"), texts, ["a b"], 5)
        assert appended_counts == [100]

    run(scenario)
