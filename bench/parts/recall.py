"""How well a server measures its recall and meets `target_recall`: `make bench PART=recall`.

A standalone server runs in this process, in virtual time, so that no sample is skipped. Rows that it does not hold are
the queries: some to learn from, the others held out. The true recall is the mean over the held-out queries, against
NumPy's brute force.

- *Interval*: the server samples 500 random held-out queries and reports an interval. Further seeded runs draw 500 of
  the same per-query recalls and use the server's formula, which spares 10,000 exact searches.
- *Targets*: the server learns from searches with a target. Its choice is compared on the held-out queries with the
  least fixed `ef` or `nprobe` that meets the target on them, by the CPU time of single searches in alternating rounds.
"""

from __future__ import annotations

import argparse
import json
import time
from functools import partial
from typing import Any, Final, cast

import numpy as np
import pyarrow.parquet as pq

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.support.results import print_row, print_table
from elanus.model.recall import RecallSums
from elanus.model.requests import CollectionRequest, IndexRequest, SearchRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.proxy.recall.monitor import RecallSampling
from elanus.testing.client import ID, VALUE, Client
from elanus.testing.harness.standalone import Options, World, play

K: Final = 10
SAMPLES: Final = 500
RUNS: Final = 20
TARGETS: Final = (0.9, 0.95, 0.99)
TIMED_QUERIES: Final = 100
ROUNDS: Final = 5
TIE: Final = 2e-6
CASES: Final[dict[str, tuple[dict[str, str], str, dict[str, int]]]] = {
    "HNSW": ({"index_type": "HNSW", "M": "16", "efConstruction": "100"}, "ef", {"ef": 24}),
    "IVF": ({"index_type": "IVF_FLAT", "nlist": "512"}, "nprobe", {"nprobe": 32}),
    "bad": ({"index_type": "HNSW", "M": "4", "efConstruction": "8"}, "ef", {"ef": 10}),
}
"""Each case's index, its search parameter, and the value of that at which the interval is measured."""
FILTERS: Final = {"": 1.0, "value < 50": 0.5}
"""Each filter and the share of the rows that pass it."""


class Experiment:
    """One index and one filter."""

    def __init__(self, world: World, rows: np.ndarray, held_out: np.ndarray, filter: str) -> None:
        self._world = world
        self._proxy = cast("Proxy", world.proxy)
        self._rows = rows
        self._held_out = held_out
        self._filter = filter
        passing = rows[np.arange(len(rows)) % 100 < 100 * FILTERS[filter]]
        blocks = np.array_split(held_out, 20)
        self._last_scores = np.concatenate([np.partition(block @ passing.T, -K)[:, -K] for block in blocks])

    def _request(self, queries: np.ndarray, params: dict[str, Any]) -> SearchRequest:
        text = json.dumps(params)
        return SearchRequest(
            collection="c",
            queries=queries,
            query_type=DataType.FLOAT_VECTOR,
            filter=self._filter,
            params={"topk": str(K), "params": text},
        )

    async def _recalls(self, params: dict[str, Any]) -> np.ndarray:
        """Search each held-out query alone, since a batch may be scanned where a single query is not."""
        replies = [await self._proxy.search(self._request(query[None], params)) for query in self._held_out]
        found = (np.asarray(reply.keys.values) for reply in replies)
        pairs = zip(found, self._held_out, self._last_scores, strict=True)
        return np.array([(self._rows[keys] @ query >= last - TIE).sum() / K for keys, query, last in pairs])

    async def _sampled(self, queries: np.ndarray, params: dict[str, Any]) -> None:
        self._proxy.recall.sampling = RecallSampling(1.0)
        for query in queries:
            await self._proxy.search(self._request(query[None], params))
            await self._world.sleep(0.001)
        self._proxy.recall.sampling = RecallSampling(0.0)

    async def interval(self, params: dict[str, int]) -> list[str]:
        """Measure the reported interval."""
        recalls = await self._recalls(params)
        draws = [np.random.default_rng(seed).integers(len(recalls), size=SAMPLES) for seed in range(RUNS)]
        self._proxy.recall._periods.clear()
        await self._sampled(self._held_out[draws[0]], params)
        (live,) = (await self._proxy.recall_of(CollectionRequest())).estimates
        bounds = [RecallSums(0, SAMPLES, recalls[one].sum(), (recalls[one] ** 2).sum()).interval() for one in draws[1:]]
        bounds.append((live.low, live.high))
        held = sum(low <= recalls.mean() <= high for low, high in bounds)
        return [f"±{max(high - low for low, high in bounds) / 2:.3f}", f"{held} of {RUNS}"]

    async def targets(self, knob: str, learning: np.ndarray) -> list[str]:
        """Measure the recall and the cost of each target."""
        await self._sampled(learning, {"target_recall": TARGETS[0]})
        cells, known = [], dict[int, float]()

        async def meets(value: int, target: float) -> bool:
            if value not in known:
                known[value] = float((await self._recalls({knob: value})).mean())
            return known[value] >= target

        low = high = K if knob == "ef" else 1
        for target in TARGETS:
            while not await meets(high, target):
                low, high = high, 2 * high
            while high > 1.06 * low + 1:
                middle = (low + high) // 2
                low, high = (low, middle) if await meets(middle, target) else (middle, high)
            request = {"target_recall": target}
            recall, ratio = (await self._recalls(request)).mean(), await self._cost_ratio(request, {knob: high})
            profile = (await self._proxy.explain(self._request(self._held_out[:1], request))).profile
            chosen = [one.details.get("params", {}).get(knob, "scan") for one in profile.named("vector_search")]
            cells.append(f"{'a scan' if set(chosen) == {'scan'} else format(recall, '.3f')}, {ratio:.2f}×")
        return cells

    async def _cost_ratio(self, *settings: dict[str, Any]) -> float:
        seconds = np.zeros((ROUNDS, 2))
        for turn, position in np.ndindex(ROUNDS, 2):
            requests = [self._request(query[None], settings[position]) for query in self._held_out[:TIMED_QUERIES]]
            started_s = time.thread_time()
            for request in requests:
                await self._proxy.search(request)
            seconds[turn, position] = time.thread_time() - started_s
        return float(np.median(seconds[:, 0] / seconds[:, 1]))


async def run_case(name: str, vectors: np.ndarray, provided: argparse.Namespace, world: World) -> None:
    """Build the case's index and print its results."""
    index, knob, params = CASES[name]
    learning, held_out, rows = np.split(vectors, [provided.learn, provided.learn + provided.held_out])
    rows = rows[: provided.rows]
    field = FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": str(rows.shape[1])})
    client = Client(world, fields=(ID, field, VALUE))
    cast("Proxy", world.proxy).recall.sampling = RecallSampling(0.0)
    await client.create(load=False)
    await client.proxy.drop_index(IndexRequest(collection="c", field="vector"))
    await client.index("vector", {**index, "metric_type": "COSINE"})
    for start in range(0, len(rows), 5000):
        numbers = range(start, min(start + 5000, len(rows)))
        await client.insert([{"id": number, "vector": rows[number], "value": number % 100} for number in numbers])
    await client.flush()
    await client.wait_indexed()
    await client.load()
    for filter in FILTERS:
        experiment = Experiment(world, rows, held_out, filter)
        cells = await experiment.interval(params) + (await experiment.targets(knob, learning) if provided.learn else [])
        print_row(f"{name}, filtered" if filter else name, *cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", default=FULL_DATA if FULL_DATA.exists() else SAMPLE, help="a Parquet file")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--learn", type=int, default=2000, help="queries to learn from; 0 skips the targets")
    parser.add_argument("--held-out", type=int, default=2000, help="queries to measure on")
    parser.add_argument("--rows", type=int, help="rows to store (default: all others)")
    provided = parser.parse_args()
    column = pq.read_table(provided.data, columns=["embedding"])["embedding"].combine_chunks()
    vectors = np.random.default_rng(0).permutation(np.asarray(column.flatten(), np.float32).reshape(len(column), -1))
    vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
    print_table(["Index", "Interval", "Holds the truth", *(f"Target {one}" for one in TARGETS if provided.learn)])
    for name in provided.cases:
        play(partial(run_case, name, vectors, provided), Options(growing_bytes_max=1 << 30))


if __name__ == "__main__":
    main()
