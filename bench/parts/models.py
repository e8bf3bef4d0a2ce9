"""The rate of inserting texts with the default embedding model, against bare ONNX Runtime on the same cores.

  python -m bench.parts.models [--texts 1000] [--rounds 5]

Bare ONNX Runtime runs the same export on tokens that are already sorted by length and padded, with the best of several
batch sizes. Elanus also receives, tokenizes, pools and stores the texts. The two alternate, and ratios are per round.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from importlib.resources import files
from itertools import count
from typing import Final

import numpy as np
import pyarrow.parquet as pq
from pymilvus import DataType, Function, FunctionType, MilvusClient

from bench.support.raw_calls import start
from bench.support.results import GOAL_MISSED, print_row, print_table
from elanus.base.runtime.core_reservation import available_cores
from elanus.functions.encoders.model_files import fetch_model
from elanus.functions.encoders.names import DEFAULT_EMBEDDING, ONNX_EXPORT
from elanus.functions.encoders.onnx_network import import_runtime
from elanus.functions.encoders.tokenizer import load_tokenizer

GOAL: Final = 0.9
NAME: Final = "texts"
WORD_COUNTS: Final = ((4, 12), (30, 150))
BATCH_SIZES: Final = (1, 4, 16, 64)
IDLE_QUERIES: Final = 50
_QUERY_NUMBERS: Final = count()


def sample_texts(text_count: int, words_min: int, words_max: int) -> list[str]:
    """Return distinct runs of words from the demo's package descriptions."""
    table = pq.read_table(str(files("elanus.app") / "sample" / "packages.parquet"), columns=["description"])
    words = " ".join(table["description"].to_pylist()).split()
    random, texts = np.random.default_rng(0), dict[str, None]()
    while len(texts) < text_count:
        first = random.integers(len(words) - words_max)
        texts[" ".join(words[first : first + random.integers(words_min, words_max + 1)])] = None
    return list(texts)


def measure(work: Callable[[], object], cpu_s: Callable[[], float] = time.process_time) -> tuple[float, float]:
    """Return the elapsed and the CPU seconds of a call."""
    cpu_before_s, began_s = cpu_s(), time.perf_counter()
    work()
    return time.perf_counter() - began_s, cpu_s() - cpu_before_s


def prepare_bare_run(texts: Sequence[str]) -> Callable[[], None]:
    """Return a function that runs the network on the texts, with the fastest batch size."""
    model, runtime = fetch_model(DEFAULT_EMBEDDING), import_runtime()
    options = runtime.SessionOptions()
    options.intra_op_num_threads = available_cores()
    session = runtime.InferenceSession(str(model.paths[ONNX_EXPORT]), options, providers=["CPUExecutionProvider"])
    tokenizer = load_tokenizer(model.paths[model.tokenizer], model.config)
    inputs = sorted(tokenizer.encode(texts), key=lambda tokens: len(tokens.ids))

    def run(batches: list[dict[str, np.ndarray]]) -> None:
        for batch in batches:
            session.run(None, batch)

    runs = []
    for size in BATCH_SIZES:
        batches = [tokenizer.pad(inputs[first : first + size])._asdict() for first in range(0, len(inputs), size)]
        runs.append(partial(run, batches))
    return min(runs, key=measure)


def create_collection(client: MilvusClient) -> None:
    """Create the collection, and start both of the model's processes."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True, auto_id=True)
    schema.add_field("text", DataType.VARCHAR, max_length=65_535)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=384)
    params = {"provider": "local", "model_name": DEFAULT_EMBEDDING}
    schema.add_function(Function("embed", FunctionType.TEXTEMBEDDING, ["text"], ["vector"], params=params))
    client.create_collection(NAME, schema=schema, index_params=client.prepare_index_params("vector"))
    time_search_ms(client)


def time_search_ms(client: MilvusClient) -> float:
    """Return the latency of a search for a text that is not cached, after a user's pause."""
    time.sleep(0.02)
    return 1000 * measure(partial(client.search, NAME, [f"a program that plays chess {next(_QUERY_NUMBERS)}"]))[0]


def main() -> int:
    """Measure and print. Return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--texts", type=int, default=1000, help="texts per insert")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    exit_code = 0
    with ExitStack() as stack:
        server, port = start(stack, None)
        client = stack.enter_context(closing(MilvusClient(f"http://127.0.0.1:{port}")))
        pool = stack.enter_context(ThreadPoolExecutor(1))
        create_collection(client)
        print_table(
            [
                "Words",
                "Elanus, texts/s",
                "ONNX Runtime, texts/s",
                "Ratio (quartiles)",
                "Ratio per CPU second",
                "Search, ms",
                "During an insert, ms",
            ]
        )
        for words_min, words_max in WORD_COUNTS:
            texts = sample_texts(args.texts, words_min, words_max)
            insert = partial(client.insert, NAME, [{"text": text} for text in texts])
            run_bare = prepare_bare_run(texts)
            inserting, busy_ms = pool.submit(insert), [time_search_ms(client)]
            while not inserting.done():
                busy_ms.append(time_search_ms(client))
            inserting.result()
            idle_ms = [time_search_ms(client) for _ in range(IDLE_QUERIES)]
            rounds = [(*measure(insert, server.cpu_s), *measure(run_bare)) for _ in range(args.rounds)]
            own_s, own_cpu_s, bare_s, bare_cpu_s = np.array(rounds).T
            low, ratio, high = np.percentile(bare_s / own_s, (25, 50, 75))
            print_row(
                f"{words_min} to {words_max}",
                *(f"{len(texts) / np.median(seconds):,.0f}" for seconds in (own_s, bare_s)),
                f"{ratio:.2f} ({low:.2f} to {high:.2f})",
                f"{np.median(bare_cpu_s / own_cpu_s):.2f}",
                *(f"{np.median(latencies):.1f}" for latencies in (idle_ms, busy_ms)),
            )
            if ratio < GOAL:
                exit_code = GOAL_MISSED
    return exit_code


if __name__ == "__main__":
    raise SystemExit(main())
