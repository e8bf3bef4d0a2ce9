"""The CPU time of each call over that at an earlier commit. Each version fills a store of its own."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import geometric_mean, quantiles
from typing import Final

from bench.documents.calls import Call, draw_calls
from bench.documents.corpus import Corpus
from bench.documents.server import ELANUS, Elanus, serve
from bench.support.results import print_row, print_table
from bench.systems.servers import unpack_source

ROUNDS, WARM_UP_ROUNDS = 24, 4
CALLS_PER_TURN: Final = 8


def measure_cpu_ms(server: Elanus, calls: Sequence[Call]) -> float:
    before_ms = server.read_cpu_ms()
    for call in calls:
        server.run(call)
    return server.read_cpu_ms() - before_ms


def measure_ratios(earlier: Elanus, current: Elanus, corpus: Corpus, name: str) -> list[float]:
    """Return the ratio in each round. The servers take turns to go first."""
    ratios = []
    for number in range(WARM_UP_ROUNDS + ROUNDS):
        calls = draw_calls(corpus, name, CALLS_PER_TURN, str(number))
        if number % 2:
            earlier_ms, current_ms = measure_cpu_ms(earlier, calls), measure_cpu_ms(current, calls)
        else:
            current_ms, earlier_ms = measure_cpu_ms(current, calls), measure_cpu_ms(earlier, calls)
        ratios.append(current_ms / earlier_ms)
    return ratios[WARM_UP_ROUNDS:]


def compare_with_commit(directory: Path, corpus: Corpus, names: Sequence[str], commit: str) -> None:
    """Print the table."""
    programs = {commit: ("env", f"PYTHONPATH={unpack_source(commit)}", *ELANUS), "current": ELANUS}
    with ExitStack() as stack:
        earlier, current = (
            stack.enter_context(serve(directory / f"{label}-{corpus.row_count}", program=program))
            for label, program in programs.items()
        )
        for server in (earlier, current):
            if not server.client.has_collection("colbert"):
                server.fill_chunks(corpus)
                server.fill_other_vectors(corpus)
        print_table(["Call", f"CPU time over {commit}", "Quartiles"])
        medians = []
        for name in names:
            low, median, high = quantiles(measure_ratios(earlier, current, corpus, name))
            print_row(name, f"{median:.2f}", f"{low:.2f} to {high:.2f}")
            medians.append(median)
        print_row("Geometric mean", f"{geometric_mean(medians):.2f}", "")
