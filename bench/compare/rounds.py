"""Searches all servers in turn, over several rounds.

A machine's speed drifts by a third within minutes, so measuring one system after another gives poor ratios. Here all
servers run at once, each round sends each of them the same queries, and the order rotates. A ratio is reported as the
median and quartiles of the rounds' ratios.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec
import numpy as np

from bench.support.client_process import ClientProcess, Crowd
from bench.support.server_process import Server
from bench.support.workload import Dataset, Floats, Ints
from bench.systems import client

CALL_QUERIES = 1000


class Round(msgspec.Struct, frozen=True, kw_only=True):
    """One server's figures in one round; units are in the names."""

    p50_ms: float
    cpu_ms: float
    filtered_p50_ms: float
    fields_p50_ms: float
    rates: dict[int, float]
    """Single queries per second, by number of clients."""
    batch_rate: float | None = None
    batch_cpu_ms: float | None = None


@dataclass
class Contender:
    """A searchable server, its `ef` with and without the filter, and its results so far."""

    name: str
    server: Server
    client: client.Client
    asker: ClientProcess
    ef: int
    filtered_ef: int
    rounds: list[Round] = field(default_factory=list)
    seconds: list[Floats] = field(default_factory=list)
    answers: list[Ints] = field(default_factory=list)
    filtered_answers: list[Ints] = field(default_factory=list)
    fault: str | None = None
    """The error that removed it from the rounds."""

    def ask(self, size_below: int | None = None, *, with_fields: bool = False) -> client.Ask:
        """Return the search options for this server."""
        ef = self.ef if size_below is None else self.filtered_ef
        return client.Ask(self.client, ef, size_below, with_fields)


class Ratio(msgspec.Struct, frozen=True):
    """The ratio of one of Elanus's measures to another server's, over the rounds."""

    name: str
    low: float
    median: float
    high: float


def play(contenders: Sequence[Contender], data: Dataset, queries_file: Path, spans_s: Sequence[float]) -> None:
    """Run one round for each throughput duration in `spans_s`. Each timed query is used in one round."""
    plain = np.array_split(data.queries[data.timed], len(spans_s))
    filtered = np.array_split(data.queries[data.filtered], len(spans_s))
    with ExitStack() as stack:
        kinds = {type(one.client) for one in contenders}
        crowds = {kind: stack.enter_context(Crowd()) for kind in kinds}
        for number, span_s in enumerate(spans_s):
            first = number % len(contenders)
            for one in (*contenders[first:], *contenders[:first]):
                if one.fault is None:
                    rate = partial(crowds[type(one.client)].rate, one.server, one.ask(), queries_file, span_s=span_s)
                    try:
                        one.rounds.append(_search(one, data, (plain[number], filtered[number]), rate, span_s))
                    except Exception as fault:
                        traceback.print_exc()
                        one.fault = f"{type(fault).__name__}: {fault}"


def _search(
    one: Contender, data: Dataset, queries: tuple[Floats, Floats], rate: Callable[[int], float], span_s: float
) -> Round:
    server, run = one.server, one.asker.run
    before_s = server.cpu_s()
    timed = run(server, client.search_singly, one.ask(), queries[0])
    cpu_ms = (server.cpu_s() - before_s) * 1000 / len(queries[0])
    filtered = run(server, client.search_singly, one.ask(data.size_bound), queries[1])
    with_fields = run(server, client.search_singly, one.ask(with_fields=True), queries[1])
    one.seconds.append(timed.seconds)
    one.answers.append(timed.answers)
    one.filtered_answers.append(filtered.answers)
    rates = {clients: rate(clients) for clients in client.GROUPS}
    batch_rate, batch_cpu_ms = _search_in_calls(one, data.queries, span_s) if one.client.takes_many else (None, None)
    return Round(
        p50_ms=float(np.median(timed.seconds)) * 1000,
        cpu_ms=cpu_ms,
        filtered_p50_ms=float(np.median(filtered.seconds)) * 1000,
        fields_p50_ms=float(np.median(with_fields.seconds)) * 1000,
        rates=rates,
        batch_rate=batch_rate,
        batch_cpu_ms=batch_cpu_ms,
    )


def _search_in_calls(one: Contender, queries: Floats, span_s: float) -> tuple[float, float]:
    """Return queries per second and CPU ms per query in calls of 1,000, after one untimed call."""
    if len(queries) < CALL_QUERIES:
        queries = np.resize(queries, (CALL_QUERIES, queries.shape[1]))
    server, run = one.server, one.asker.run
    first = run(server, client.search_in_calls, one.ask(), queries, CALL_QUERIES, 1)
    calls = max(2, round(span_s / float(first.seconds[0])))
    before_s = server.cpu_s()
    timed = run(server, client.search_in_calls, one.ask(), queries, CALL_QUERIES, calls)
    request = calls * CALL_QUERIES
    return request / float(timed.seconds.sum()), (server.cpu_s() - before_s) * 1000 / request


def figures(one: Contender, data: Dataset, *, judged: bool) -> dict[str, float | int | None]:
    """Return the fields of `measure.Measures`: percentiles over all queries, and medians over the rounds."""
    if not one.rounds:
        return {}
    seconds = np.concatenate(one.seconds)
    recall = data.recall(np.concatenate(one.answers)) if judged else None
    filtered = data.filtered_recall(np.concatenate(one.filtered_answers), data.filtered.start) if judged else None
    return {
        "ef": one.ef if judged else None,
        "timed": len(seconds),
        "p50_ms": float(np.percentile(seconds, 50)) * 1000,
        "p99_ms": float(np.percentile(seconds, 99)) * 1000,
        "cpu_ms": _median(one, "cpu_ms"),
        "recall": recall,
        "filtered_ef": one.filtered_ef if judged else None,
        "filtered_p50_ms": _median(one, "filtered_p50_ms"),
        "filtered_recall": filtered,
        "fields_p50_ms": _median(one, "fields_p50_ms"),
        **{
            f"rate_{clients}": float(np.median([each.rates[clients] for each in one.rounds]))
            for clients in client.GROUPS
        },
        "batch_rate": _median(one, "batch_rate"),
        "batch_cpu_ms": _median(one, "batch_cpu_ms"),
    }


def _median(one: Contender, name: str) -> float | None:
    seen = [getattr(each, name) for each in one.rounds]
    return None if None in seen else float(np.median(seen))


def ratios(ours: Contender, theirs: Contender) -> tuple[Ratio, ...]:
    """Return our ratio to theirs for each measure, over the rounds that both completed."""
    pairs = list(zip(ours.rounds, theirs.rounds, strict=False))
    if not pairs:
        return ()

    def ratio(name: str, seen: list[float]) -> Ratio:
        low, median, high = np.percentile(seen, (25, 50, 75))
        return Ratio(f"{name} / {theirs.name}", float(low), float(median), float(high))

    names = {
        "p50": "p50_ms",
        "filtered p50": "filtered_p50_ms",
        "p50 with fields": "fields_p50_ms",
        "server CPU a search": "cpu_ms",
    }
    if ours.client.takes_many and theirs.client.takes_many:
        names[f"queries/s, calls of {CALL_QUERIES}"] = "batch_rate"
    groups = {f"queries/s, {clients} client{'s' if clients > 1 else ''}": clients for clients in client.GROUPS}
    return (
        *(ratio(name, [getattr(a, one) / getattr(b, one) for a, b in pairs]) for name, one in names.items()),
        *(ratio(name, [a.rates[clients] / b.rates[clients] for a, b in pairs]) for name, clients in groups.items()),
    )
