"""Recall in a search's reply, its measurement in the background, and `target_recall`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any, cast

import numpy as np
import pyarrow as pa
import pytest

from elanus.model.columns import Column
from elanus.model.errors import BadParameterError
from elanus.model.reads import Hits
from elanus.model.recall import RecallSums, current, merged_periods
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest, IndexRequest, SearchRequest
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.proxy.recall import curve
from elanus.nodes.proxy.recall.curve import EFFORTS, RecallCurve
from elanus.nodes.proxy.recall.monitor import RecallMonitor, RecallSampling
from elanus.search.recall import recalls_of
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import Client, refused
from tests.nodes.reads.test_explain import WIDE, on_server, search

ROWS, K = 6000, 10
_CHANCE = np.random.default_rng(0)
_POINTS = (_CHANCE.standard_normal((ROWS + 700, 8)) @ _CHANCE.standard_normal((8, 64))).astype(np.float32)
VECTORS, QUERIES = _POINTS[:ROWS], _POINTS[ROWS:]


async def indexed(world: Any, index_type: str = "IVF_FLAT", vectors: np.ndarray = VECTORS, **options: Any) -> Client:
    client = Client(world, fields=WIDE)
    await client.create(index_type=index_type, **options)
    await client.insert([{"id": n, "vector": vector, "value": n % 200} for n, vector in enumerate(vectors)])
    await client.flush()
    await client.wait_indexed()
    await world.sleep(5)
    return client


def asking(queries: np.ndarray, filter: str = "", **params: Any) -> SearchRequest:
    return search(queries, K, {"params": json.dumps(params)}, filter=filter)


async def true_recalls(
    client: Client, request: SearchRequest, passing: np.ndarray | None = None, vectors: np.ndarray = VECTORS
) -> np.ndarray:
    """Run the search, and return each query's recall by NumPy's brute force."""
    found = np.asarray((await client.proxy.search(request)).keys.values).reshape(-1, K)
    distances = (vectors.astype(np.float64) ** 2).sum(axis=1) - 2 * request.queries.astype(np.float64) @ vectors.T
    truth = np.argsort(distances if passing is None else np.where(passing, distances, np.inf), axis=1)[:, :K]
    return np.array([len(set(hits) & set(best)) / K for hits, best in zip(found, truth, strict=True)])


def monitor_of(world: World, ratio: float, time_share: float = 1.0) -> RecallMonitor:
    monitor = cast("Proxy", world.proxy).recall
    monitor.sampling = RecallSampling(ratio, time_share)
    return monitor


def sums_of(monitor: RecallMonitor) -> RecallSums:
    return sum((period for one in monitor.measurements() for period in one.periods), RecallSums(0))


@pytest.mark.slow
def test_the_reply_has_each_querys_recall() -> None:
    async def scenario(world: World) -> None:
        client = await indexed(world)
        await client.delete("value == 7")
        for filter, passing in (("", np.arange(ROWS) % 200 != 7), ("value > 7", np.arange(ROWS) % 200 > 7)):
            request = asking(QUERIES[:40], filter, nprobe=1, enable_recall_calculation=True)
            expected = await true_recalls(client, request, passing)
            assert (await client.proxy.search(request)).recalls == pytest.approx(expected)
            assert filter or expected.mean() < 0.8
        repeated = asking(QUERIES[:1], nprobe=1, enable_recall_calculation=True)
        assert all([(await client.proxy.search(repeated)).recalls is not None for _ in range(3)])
        assert (await client.proxy.search(asking(QUERIES[:1], nprobe=1))).recalls is None

    on_server(scenario)


@pytest.mark.extended
def test_background_samples_have_the_searches_true_recall() -> None:
    async def scenario(world: World) -> None:
        async def serve(queries: np.ndarray) -> list[float]:
            recalls = []
            for query in queries:
                recalls += list(await true_recalls(client, asking(query, nprobe=1)))
                await world.sleep(0.01)
            return recalls

        client, monitor = await indexed(world), monitor_of(world, 1.0)
        recalls = await serve(QUERIES[:30])
        assert (sums_of(monitor).count, sums_of(monitor).total) == (30, pytest.approx(sum(recalls)))
        monitor.sampling = RecallSampling(0.1)
        await serve(QUERIES[:100])
        assert 8 <= sums_of(monitor).count - 30 <= 12
        monitor.sampling, count = RecallSampling(0.0), sums_of(monitor).count
        await serve(QUERIES[:30])
        assert sums_of(monitor).count == count

    on_server(scenario)


@pytest.mark.slow
def test_sampling_keeps_to_its_share_of_the_time_and_survives_failures() -> None:
    async def scenario(world: World) -> None:
        client, monitor = await indexed(world), monitor_of(world, 1.0, 0.01)
        search_shards = monitor._search

        async def slowly(*arguments: Any) -> list[Hits]:
            await world.sleep(0.05)
            return await search_shards(*arguments)

        monitor._search = slowly
        for query in QUERIES[:95]:
            await client.proxy.search(asking(query))
            await world.sleep(1)
        assert sums_of(monitor).count == 10  # A sample is two reads: 0.1 s in every 10 s.
        await world.sleep(10)
        await client.proxy.search(asking(QUERIES[0]))
        await client.release()
        await world.sleep(20)
        await client.load()
        await client.proxy.search(asking(QUERIES[0]))
        await world.sleep(1)
        assert sums_of(monitor).count == 11

    on_server(scenario)


@pytest.mark.extended
def test_targets_are_met_on_other_queries_with_little_more_than_the_least_effort() -> None:
    async def scenario(world: World) -> None:
        async def nprobe_of(request: SearchRequest) -> int:
            (searched,) = (await client.proxy.explain(request)).profile.named("vector_search")
            return int(searched.details["params"]["nprobe"])

        client, _ = await indexed(world), monitor_of(world, 1.0)
        for query in QUERIES[:150]:
            await client.proxy.search(asking(query, target_recall=0.8))
            await world.sleep(0.01)
        monitor_of(world, 0.0)
        held_out = QUERIES[300:]
        fixed = [(await true_recalls(client, asking(held_out, nprobe=nprobe))).mean() for nprobe in range(1, 13)]
        for target in (0.8, 0.9, 0.95):
            assert (await true_recalls(client, asking(held_out, target_recall=target))).mean() >= target
            least = 1 + next(position for position, recall in enumerate(fixed) if recall >= target)
            assert await nprobe_of(asking(held_out[0], target_recall=target)) <= max(least + 1, 1.3 * least)

    on_server(scenario)


@pytest.mark.slow
def test_a_search_parameter_overrides_the_collections_target() -> None:
    async def scenario(world: World) -> None:
        async def searched(**params: Any) -> dict[str, Any]:
            (found,) = (await client.proxy.explain(asking(QUERIES[0], **params))).profile.named("vector_search")
            return found.details

        client = await indexed(world, properties={"target_recall": "0.8"})
        low, high = (await searched())["params"], (await searched(target_recall=0.9))["params"]
        assert (low["target_recall"], high["target_recall"]) == (0.8, 0.9) and low["nprobe"] < high["nprobe"]
        assert (await searched(nprobe=2))["params"] == {"nprobe": 2}
        assert (await searched(target_recall=1)).items() >= {"strategy": "scan", "exact": True}.items()
        await refused(searched(target_recall=0.9, nprobe=2), BadParameterError, "one or the other")
        for bad in (0, 1.5, "high", True, [1]):
            await refused(searched(target_recall=bad), BadParameterError, "above 0 and at most 1")
        altering = AlterPropertiesRequest(collection="c", properties={"target_recall": "95"})
        await refused(client.proxy.alter_collection(altering), BadParameterError, "above 0 and at most 1")

    on_server(scenario)


@pytest.mark.slow
def test_autoindex_uses_the_parameters_of_its_index_and_rejects_none() -> None:
    async def scenario(world: World) -> None:
        async def used(**params: Any) -> dict[str, Any]:
            (found,) = (await client.proxy.explain(asking(QUERIES[0], **params))).profile.named("vector_search")
            return dict(found.details["params"])

        client = await indexed(world, "AUTOINDEX", properties={"target_recall": "0.8"})
        assert await used(ef=20) == {"ef": 20}
        hits = [await client.proxy.search(asking(QUERIES[:5], ef=ef)) for ef in (1, K)]
        assert hits[0].scores.tolist() == hits[1].scores.tolist() and len(hits[0].scores) == 5 * K
        for unusable in ({"ef": 0}, {"ef": "wide"}, {"nprobe": 3}):
            assert await used(**unusable) == await used()
        assert await used(ef=20, target_recall=0.9) == await used(target_recall=0.9)

    on_server(scenario)


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("filter", ["", "value > 7"])
def test_recall_is_learned_from_queries_that_defeat_the_calibration(
    filter: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rows lie in tight clusters, and the queries between them."""
    monkeypatch.setattr("elanus.index.graphs.slack.SLACK_MIN", 1e-9)  # The usual slack would find their neighbours.
    rng = np.random.default_rng(3)
    vectors = (rng.choice(rng.normal(size=(40, 64)), ROWS) + 0.05 * rng.normal(size=(ROWS, 64))).astype(np.float32)
    queries, passing = rng.normal(size=(500, 64)).astype(np.float32), np.arange(ROWS) % 200 > 7 if filter else None

    async def scenario(world: World) -> None:
        async def recall(**params: Any) -> float:
            requests = [asking(query[None], filter, **params) for query in queries[200:]]
            return float(np.mean([await true_recalls(client, one, passing, vectors) for one in requests]))

        client = await indexed(world, "AUTOINDEX", vectors)
        fixed = {"ef": K}
        before, fixed_before = await recall(), await recall(**fixed)
        monitor_of(world, 1.0)
        for query in queries[:200]:
            await client.proxy.search(asking(query, filter))
            await world.sleep(0.01)
        monitor_of(world, 0.0)
        assert before < 0.92 and await recall() >= 0.95
        assert await recall(**fixed) == fixed_before

    on_server(scenario)


@pytest.mark.extended
def test_a_cluster_reports_the_samples_of_all_proxies_until_the_index_is_dropped() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = await indexed(world, shard_count=2, properties={"target_recall": "0.9"})
        proxies = [cast("Proxy", one.process.proxy) for name, one in world.members.items() if name.startswith("proxy")]
        recalls = []
        for number, query in enumerate(QUERIES[:10]):
            proxy, request = proxies[number % 2], asking(query, nprobe=1)
            proxy.recall.sampling = RecallSampling(0.0)
            recalls += list(await true_recalls(client, request))
            proxy.recall.sampling = RecallSampling(1.0)
            await proxy.search(request)
            await world.sleep(0.5)
            proxy.recall.sampling = RecallSampling(0.0)
        (found,) = (await world.proxy.recall_of(CollectionRequest(collection="c"))).estimates
        assert (found.collection, found.field, found.index, found.target) == ("c", "vector", "IVF_FLAT", 0.9)
        assert (found.samples, found.recall) == (10, pytest.approx(np.mean(recalls)))
        assert found.low < found.recall < found.high and sum(one.samples for one in found.history) == 10
        await client.release()
        await client.proxy.drop_index(IndexRequest(collection="c", field="vector"))
        assert (await world.proxy.recall_of(CollectionRequest())).estimates == ()

    play_cluster(scenario, ClusterOptions(proxies=2, compacts=False))


def test_a_row_that_ties_with_the_last_true_hit_counts() -> None:
    def hits(counts: list[int], keys: str, scores: list[float]) -> Hits:
        return Hits(counts=np.array(counts), keys=Column(pa.array(list(keys))), scores=np.array(scores, np.float32))

    truth = hits([2, 2, 0, 2], "ababab", [1, 2, 1, 2, 1, 2])
    found = hits([2, 2, 0, 0], "acbc", [1, 2, 2, 3])
    assert recalls_of(found, truth, larger_is_better=False).tolist() == [1.0, 0.5, 1.0, 0.0]


@pytest.mark.parametrize(
    "draw",
    [
        pytest.param(lambda chance, shape: chance.binomial(10, 0.9, shape) / 10, id="even misses"),
        pytest.param(lambda chance, shape: chance.binomial(10, chance.beta(1, 1, shape)) / 10, id="bad index"),
        pytest.param(lambda chance, shape: 1.0 * (chance.random(shape) > 0.004), id="rare total misses"),
        pytest.param(lambda chance, shape: chance.binomial(10, chance.beta(20, 0.2, shape)) / 10, id="good index"),
    ],
)
@pytest.mark.parametrize("count", [20, 500])
def test_the_interval_holds_the_true_recall(draw: Callable[..., np.ndarray], count: int) -> None:
    samples = draw(np.random.default_rng(1), (1000, count))
    intervals = [RecallSums(0, count, row.sum(), (row**2).sum()).interval() for row in samples]
    true = samples.mean()
    assert np.mean([low <= true <= high for low, high in intervals]) >= 0.935  # 0.95 less two standard errors


def test_an_estimate_uses_the_newest_periods_of_all_processes() -> None:
    old, new = RecallSums(0, 900, 450.0, 225.0), RecallSums(300_000, 200, 200.0, 200.0)
    assert current(merged_periods([new, old, new])).samples == 1300
    assert current(merged_periods([new, old, new, new])).recall == 1.0


def test_a_curve_follows_the_data_and_falls_back_to_an_exact_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(curve, "SAMPLES_MAX", 40)
    measured = RecallCurve()
    assert measured.effort(0.95) == 1.0
    for hardness, expected in ((0.01, 0.2), (0.5, 10.0), (5.0, np.inf)):
        changes = [measured.add([max(0.0, 1 - hardness / effort) for effort in EFFORTS]) for _ in range(40)]
        assert any(changes) and measured.effort(0.95) == pytest.approx(1.045 * expected, rel=0.045)


def test_tracing_finds_every_step_with_few_searches() -> None:
    searched = []

    def recall(effort: float) -> float:
        return 0.5 if effort < 0.3 else 0.9 if effort < 2.5 else 1.0

    async def recall_at(effort: float) -> float:
        searched.append(effort)
        return recall(effort)

    assert asyncio.run(curve.trace(recall_at)) == [recall(effort) for effort in EFFORTS]
    assert len(searched) == 7 + 2 * 3
