"""Why-not agrees with a brute-force model, for every cause."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.expr.clauses import clauses_of
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.explain import Cause, Clause
from elanus.model.reads import Hits
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.proxy.reads.reader import Reader
from elanus.testing.client import REPEATED_KEYS
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import FIELDS, ID, NAME, TEXT_ID, VALUE, VECTOR, Client, python_values, refused, row, rows
from tests.nodes.reads.test_explain import WIDE, on_cluster, on_server, search

TTL_S = 30
CLAUSES: dict[str, Callable[[dict[str, Any]], bool]] = {
    "value < 7": lambda one: one["value"] < 7,
    "value == 1 or value > 2": lambda one: one["value"] == 1 or one["value"] > 2,
    "not (value in [4, 5] and name like 'a%')": lambda one: not (one["value"] in (4, 5) and one["name"][0] == "a"),
    "color != 'red and blue'": lambda one: one["color"] != "red and blue",
}


@dataclass
class Stored:
    """The model's row."""

    values: dict[str, Any]
    partition: str
    is_growing: bool = False
    is_expired: bool = False
    is_deleted: bool = False


@dataclass
class Asked:
    """The model's search."""

    x: float
    limit: int
    offset: int
    clauses: list[str]
    partitions: tuple[str, ...]
    ignores_growing: bool
    radius: float | None
    is_grouped: bool

    def score(self, one: Stored) -> float:
        return float((one.values["vector"][0] - self.x) ** 2)

    def excluded(self, one: Stored) -> Cause | None:
        checks: list[tuple[Cause, Callable[[], object]]] = [
            (Cause.DELETED, lambda: one.is_deleted),
            (Cause.EXPIRED, lambda: one.is_expired),
            (Cause.OTHER_PARTITION, lambda: self.partitions and one.partition not in self.partitions),
            (Cause.GROWING_IGNORED, lambda: self.ignores_growing and one.is_growing),
            (Cause.NULL_VECTOR, lambda: one.values["vector"] is None),
            (Cause.FILTERED, lambda: not all(CLAUSES[text](one.values) for text in self.clauses)),
            (Cause.OUT_OF_RANGE, lambda: self.radius is not None and self.score(one) >= self.radius),
        ]
        return next((cause for cause, applies in checks if applies()), None)

    def expected(self, model: dict[int, Stored], key: int) -> tuple[Cause, int | None]:
        """Return the cause, and the rank if the row has one."""
        if key not in model:
            return Cause.NOT_FOUND, None
        if cause := self.excluded(model[key]):
            return cause, None
        ranking = sorted(
            (one for one in model if not self.excluded(model[one])), key=lambda one: self.score(model[one])
        )
        group = {one: model[one].values["name"] if self.is_grouped else one for one in ranking}
        leaders = [one for position, one in enumerate(ranking) if group[one] not in map(group.get, ranking[:position])]
        hits, rank = leaders[: self.offset + self.limit], ranking.index(key) + 1
        if key in hits:
            return (Cause.BEFORE_OFFSET, rank) if key in hits[: self.offset] else (Cause.RETURNED, hits.index(key) + 1)
        return Cause.GROUPED_OUT if group[key] in map(group.get, hits) else Cause.OUTRANKED, rank

    def request(self) -> Any:
        params = {"offset": str(self.offset), "ignore_growing": str(self.ignores_growing)}
        params |= {"group_by_field": "name"} if self.is_grouped else {}
        params |= {} if self.radius is None else {"params": json.dumps({"radius": self.radius})}
        text = " and ".join(f"({one})" for one in self.clauses)
        return search([self.x, 0], self.limit, params, filter=text, partitions=self.partitions)


async def filled(client: Client, rng: random.Random) -> dict[int, Stored]:
    """Write expired, sealed and growing rows into three partitions of two shards, and delete some."""
    await client.create(dynamic=True, shard_count=2, properties={"collection.ttl.seconds": str(TTL_S)})
    await client.create_partition("p")
    await client.create_partition("q")
    model, keys = dict[int, Stored](), iter(rng.sample(range(50), 45))
    for age in ("expired", "sealed", "growing"):
        for partition in ("_default", "p", "q"):
            values = [
                row(
                    key,
                    rng.randrange(9),
                    name=rng.choice("abcde"),
                    color=rng.choice(["x", "red and blue", "y"]),
                )
                | ({"vector": None} if rng.random() < 0.1 else {})
                for key in (next(keys) for _ in range({"expired": 1, "sealed": 9, "growing": 5}[age]))
            ]
            for one in values:
                await client.insert([{name: one[name] for name in one if one[name] is not None}], partition=partition)
            model |= {one["id"]: Stored(one, partition, age == "growing", age == "expired") for one in values}
        if age != "growing":
            await client.flush()
            await client.world.sleep(TTL_S + 1 if age == "expired" else 2)
    for key in rng.sample(sorted(model), 5):
        await client.delete_ids([key])
        model[key].is_deleted = True
    return model


@pytest.mark.parametrize(
    ("run", "seed"),
    [pytest.param(on_server, 0, marks=pytest.mark.slow), pytest.param(on_cluster, 1, marks=pytest.mark.extended)],
)
def test_why_not_agrees_with_the_model(run: Callable[[Any], None], seed: int) -> None:
    rng, seen = random.Random(seed), set[Cause]()

    async def scenario(world: World) -> None:
        client = Client(world, fields=(ID, replace(VECTOR, nullable=True), VALUE, NAME))
        model = await filled(client, rng)
        for _ in range(150):
            key, is_grouped = rng.randrange(50), rng.random() < 0.3
            request = Asked(
                x=key + rng.randrange(-8, 8) + 0.25,
                limit=rng.randint(1, 4),
                offset=rng.choice([0, 0, 3]),
                clauses=rng.sample(sorted(CLAUSES), rng.choice([0, 0, 1, 3])),
                partitions=rng.choice([(), (), (), ("p", "q"), ("_default",)]),
                ignores_growing=rng.random() < 0.2,
                radius=None if is_grouped or rng.random() < 0.7 else 10.0,
                is_grouped=is_grouped,
            )
            found = await client.proxy.why_not(request.request(), str(key))
            assert (found.cause, found.rank) == request.expected(model, key), (request, found.message)
            seen.add(found.cause)
            if found.rank is not None:
                assert found.score == request.score(model[key])
            if found.cause is Cause.OTHER_PARTITION:
                assert found.partition == model[key].partition
            if found.cause is Cause.FILTERED:
                values = model[key].values
                assert [(one.clause, one.passed) for one in found.clauses] == [
                    (text, CLAUSES[text](values)) for text in request.clauses
                ]
                assert all(one.values and one.values.items() <= values.items() for one in found.clauses)

    run(scenario)
    assert set(Cause) - seen == {Cause.NOT_VISIBLE, Cause.MISSED_BY_INDEX, Cause.NO_MATCH}  # These are tested below.


@pytest.mark.slow
def test_a_row_written_after_the_search_is_not_visible(monkeypatch: pytest.MonkeyPatch) -> None:
    searched = Reader.search_shards

    async def scenario(world: World) -> None:
        async def then_insert(*arguments: Any, **options: Any) -> list[Hits]:
            monkeypatch.undo()
            hits = await searched(*arguments, **options)
            await client.insert(rows([5]))
            return hits

        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(3)))
        monkeypatch.setattr(Reader, "search_shards", then_insert)
        assert (await client.proxy.why_not(search([5, 0]), "5")).cause is Cause.NOT_VISIBLE
        assert (await client.proxy.why_not(search([5, 0]), "5")).cause is Cause.RETURNED

    on_server(scenario)


@pytest.mark.slow
def test_a_repeated_key_is_judged_by_its_rows_that_pass_the_filter() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties=REPEATED_KEYS)
        await client.insert(rows(range(30), 1))
        await client.flush()
        await client.insert([row(20, 2, vector=[0, 0])])
        passing = await client.proxy.why_not(search([0, 0], filter="value == {keys}", templates={"keys": 1}), "20")
        assert (passing.cause, passing.rank) == (Cause.OUTRANKED, 21) and passing.score
        assert (await client.proxy.why_not(search([0, 0], filter="value == 3"), "20")).cause is Cause.FILTERED

    on_server(scenario)


@pytest.mark.slow
def test_a_row_that_the_index_misses_is_found_with_the_reported_parameter() -> None:
    vectors = np.random.default_rng(0).standard_normal((6001, 64), np.float32)
    query, vectors = vectors[-1], vectors[:-1]
    truth = np.argsort(((vectors - query) ** 2).sum(axis=1))[:10].tolist()

    def with_nprobe(nprobe: int) -> Any:
        return search(query, 10, {"params": json.dumps({"nprobe": nprobe})})

    async def scenario(world: World) -> None:
        async def hits(nprobe: int) -> Sequence[int]:
            return python_values((await client.proxy.search(with_nprobe(nprobe))).keys)

        client = Client(world, fields=WIDE)
        await client.create(index_type="IVF_FLAT")
        await client.insert([{"id": n, "vector": vector, "value": 0} for n, vector in enumerate(vectors)])
        await client.flush()
        await client.wait_indexed()
        await world.settle()
        missed = set(truth) - set(await hits(1))
        assert len(missed) >= 3
        for key in missed:
            found = await client.proxy.why_not(with_nprobe(1), str(key))
            assert (found.cause, found.rank) == (Cause.MISSED_BY_INDEX, truth.index(key) + 1)
            assert found.found_with is not None
            nprobe = found.found_with["nprobe"]
            assert key in await hits(nprobe) and key not in await hits(nprobe - 1)
            assert found.message.endswith(f"the index missed it. It is found from `nprobe` {nprobe}.")

    on_server(scenario)


@pytest.mark.slow
def test_messages_quote_the_clause_and_its_values_and_bad_requests_are_refused() -> None:
    fields = (TEXT_ID, *FIELDS[1:], FieldSchema(0, "price", DataType.FLOAT), FieldSchema(0, "doc", DataType.JSON))

    async def scenario(world: World) -> None:
        client = Client(world, fields=fields)
        await client.create()
        await client.insert([row(1, id='a"b', price=12.1, name=None, doc={"tags": ["x", "y"]})])
        text = 'price < {top} && value == 0 and doc["tags"][1] == "z" AND name != "n"'
        found = await client.proxy.why_not(search([0, 0], filter=text, templates={"top": 10}), 'a"b')
        assert found.message == (
            'Row "a\\"b" fails `price < {top}`: price is 12.1. '
            'It also fails `doc["tags"][1] == "z"`: doc["tags"][1] is "y". It also fails `name != "n"`: name is null.'
        )
        assert found.clauses[1] == Clause(clause="value == 0", passed=True, values={"value": 0})
        await refused(client.proxy.why_not(search([[0, 0], [1, 1]]), "a"), BadParameterError, "one query")
        await refused(client.proxy.why_not(search([0, 0], filter="random_sample(0.5)"), "a"), UnsupportedError)
        await refused(client.proxy.why_not(search([0, 0], filter="price <"), "a"), BadParameterError, "cannot parse")

    on_server(scenario)


@pytest.mark.parametrize(
    ("text", "clauses"),
    [
        ("", []),
        (" a > 1 ", ["a > 1"]),
        ("(a + 1) > 2 and b in [1, 2] && (c or d)", ["(a + 1) > 2", "b in [1, 2]", "c or d"]),
        ("((a and b)) and not (c and d)", ["a", "b", "not (c and d)"]),
        ("a and b or c", ["a and b or c"]),
        ("(a) == (b)", ["(a) == (b)"]),
        ("s == ' and ' and f(x, y and z)", ["s == ' and '", "f(x, y and z)"]),
    ],
)
def test_filters_split_at_top_level_and(text: str, clauses: list[str]) -> None:
    assert clauses_of(text) == clauses
