"""BM25 search compared with tantivy and bm25s on the same documents and queries: `make bench PART=bm25`.

A document is three random descriptions of Debian packages, and a query is several distinct words of one document.
Elanus runs with all roles in this process and is called through its proxy. Its rows are durable, flushed and indexed in
one segment, like tantivy's. Each system finds the top ten, one query at a time, and the process's CPU time is measured.
Needs `pip install '.[bench]'`.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import re
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from importlib.resources import as_file, files
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet

from bench.support.environment import require
from bench.support.results import GOAL_MISSED, print_row, print_table

K = 10
TERM_COUNTS = (2, 3, 5, 10)
QUERIES = 200
ROUNDS = 3
BATCH = 5000
MIXED = 3
WORD = re.compile(r"[^\W_]+")

Ask = Callable[[str], Awaitable[np.ndarray]]
"""A function from a query to its top scores."""


def documents(count: int) -> list[str]:
    with as_file(files("elanus.app").joinpath("sample", "packages.parquet")) as path:
        sentences = pyarrow.parquet.read_table(path, columns=["description"])["description"].to_pylist()
    drawn = np.random.default_rng(1).integers(0, len(sentences), (count, MIXED)).tolist()
    return [". ".join(sentences[one] for one in row) for row in drawn]


def queries(texts: Sequence[str], terms: int) -> list[str]:
    """Return queries of `terms` distinct words, each drawn from one document."""
    random, found = np.random.default_rng(terms), list[str]()
    while len(found) < QUERIES:
        words = sorted(set(WORD.findall(texts[int(random.integers(len(texts)))].lower())))
        if len(words) >= terms:
            found.append(" ".join(random.permutation(words)[:terms].tolist()))
    return found


async def elanus(texts: Sequence[str], directory: str) -> tuple[Ask, Callable[[], Awaitable[None]]]:
    """Index the texts in Elanus. Return a search function and a function that stops it."""
    from elanus.index.compiled.text_postings import best_documents
    from elanus.model.columns import Column
    from elanus.model.requests import CreateCollectionRequest, IncomingField, InsertRequest, SearchRequest
    from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
    from elanus.model.types import DataType
    from elanus.testing.client import STRONG, Client
    from elanus.testing.harness.standalone import Options, RealBackend, World

    key = FieldSchema(0, "id", DataType.INT64, is_primary=True)
    text = FieldSchema(0, "text", DataType.VARCHAR, type_params={"max_length": "9999", "enable_analyzer": "true"})
    terms = FieldSchema(0, "terms", DataType.SPARSE_FLOAT_VECTOR)
    counted = FunctionSchema(0, "count", 1, input_field_names=("text",), output_field_names=("terms",))
    world = World(RealBackend(directory), Options())
    await world.start()
    client = Client(world)
    schema = CollectionSchema(name="c", fields=(key, text, terms), functions=(counted,))
    await world.proxy.create_collection(CreateCollectionRequest(schema=schema))
    await client.index("terms", {"index_type": "SPARSE_INVERTED_INDEX", "metric_type": "BM25"})
    for start in range(0, len(texts), BATCH):
        some = pa.array(texts[start : start + BATCH], pa.large_string())
        columns = (("id", DataType.INT64, np.arange(start, start + len(some))), ("text", DataType.VARCHAR, some))
        sent = tuple(IncomingField(name=name, data_type=kind, column=Column(one)) for name, kind, one in columns)
        await world.proxy.insert(InsertRequest(collection="c", fields=sent, row_count=len(some)))
    await client.flush()
    await client.compact()
    assert await client.segment_count() == 1
    await client.wait_indexed()
    await client.load()

    async def call(words: str) -> np.ndarray:
        requested = np.array([words], object)
        request = SearchRequest(
            collection="c",
            queries=requested,
            query_type=DataType.VARCHAR,
            params={"topk": str(K)},
            consistency=STRONG,
        )
        return (await world.proxy.search(request)).scores

    while not best_documents.is_ready:  # The kernel is compiled once per installation.
        await call(texts[0])
        await world.sleep(0.1)
    return call, world.stop


def tantivy_index(texts: Sequence[str], schema: Any, directory: str) -> Any:
    """Index the texts as the field `body` of one segment on disk, and return a searcher."""
    import tantivy

    index = tantivy.Index(schema, directory)
    writer = index.writer(heap_size=1_000_000_000, num_threads=1)
    for text in texts:
        writer.add_document(tantivy.Document(body=text))
    writer.commit()
    writer.wait_merging_threads()
    index.reload()
    return index.searcher()


def tantivy(texts: Sequence[str], directory: str) -> Ask:
    """Index the texts in tantivy, and return a search function for lower-case words."""
    import tantivy

    builder = tantivy.SchemaBuilder()
    builder.add_text_field("body", stored=False, tokenizer_name="default", index_option="freq")
    schema = builder.build()
    searcher = tantivy_index(texts, schema, directory)

    async def call(words: str) -> np.ndarray:
        clauses = [
            (tantivy.Occur.Should, tantivy.Query.term_query(schema, "body", word, index_option="freq"))
            for word in words.split()
        ]
        found = searcher.search(tantivy.Query.boolean_query(clauses), K, count=False)
        return np.array([score for score, _ in found.hits])

    return call


def bm25s(texts: Sequence[str]) -> Ask:
    """Index the texts in bm25s, which precomputes scores and so supports no inserts or deletes."""
    import bm25s

    def words_of(some: list[str]) -> Any:
        return bm25s.tokenize(some, token_pattern=WORD.pattern, stopwords=None, show_progress=False)

    retriever = bm25s.BM25(k1=1.2, b=0.75, method="lucene")
    retriever.index(words_of(list(texts)), show_progress=False)

    async def call(words: str) -> np.ndarray:
        return np.asarray(retriever.retrieve(words_of([words]), k=K, show_progress=False, n_threads=0)[1][0])

    return call


async def _cpu_ms(systems: Mapping[str, Ask], request: Sequence[str]) -> dict[str, float]:
    """Return each system's best CPU ms per query. The systems take turns, so all see the same machine load."""
    best = dict.fromkeys(systems, float("inf"))
    for _ in range(ROUNDS):
        for name, call in systems.items():
            began_s = time.process_time()
            for one in request:
                await call(one)
            best[name] = min(best[name], (time.process_time() - began_s) * 1000 / len(request))
    return best


async def measure(count: int, directory: str) -> bool:
    """Print the indexing and query rates. Return whether Elanus searches as fast as tantivy."""
    texts = documents(count)
    began_s = time.process_time()
    ours, stop = await elanus(texts, directory)
    systems = {"elanus": ours}
    made_s = {"elanus": time.process_time() - began_s}
    for name in ("tantivy", "bm25s"):
        began_s = time.process_time()
        systems[name] = tantivy(texts, tempfile.mkdtemp(dir=directory)) if name == "tantivy" else bm25s(texts)
        made_s[name] = time.process_time() - began_s
    print_table([f"{count:,} documents", *systems])
    print_row("Documents indexed per second", *(f"{count / made_s[name]:,.0f}" for name in systems))
    # Keep the other systems' objects out of garbage collections during Elanus's queries.
    gc.collect()
    gc.freeze()
    met = True
    for terms in TERM_COUNTS:
        request = queries(texts, terms)
        for one in request[:20]:
            # tantivy stores each length in one byte, so its scores are off by a few percent.
            np.testing.assert_allclose(await ours(one), await systems["tantivy"](one), rtol=0.1)
        ms = await _cpu_ms(systems, request)
        print_row(f"Queries/s, {terms} terms", *(f"{1000 / ms[name]:,.0f}" for name in systems))
        met &= ms["elanus"] <= ms["tantivy"]
    await stop()
    return met


def main(arguments: Sequence[str] | None = None) -> int:
    """Return 0 if Elanus searches at least as fast as tantivy."""
    parser = argparse.ArgumentParser(prog="python -m bench.parts.bm25", description=__doc__.splitlines()[0])
    parser.add_argument("--rows", type=int, nargs="+", default=[50_000, 500_000])
    options = parser.parse_args(arguments)
    require("tantivy", "bm25s")
    met = True
    for count in options.rows:
        with tempfile.TemporaryDirectory(prefix="bench-texts-") as directory:
            met &= asyncio.run(measure(count, str(Path(directory))))
    return 0 if met else GOAL_MISSED


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    raise SystemExit(main())
