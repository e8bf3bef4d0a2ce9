"""The relevance of dense, full-text and hybrid search: `make bench PART=relevance`.

The texts are descriptions of Debian packages with precomputed embeddings, and the questions are the hundred bundled
ones. Relevance comes from the tags that Debian's contributors gave each package, which no search sees. It is the
IDF-weighted share of the question's words that the tags contain. Untagged packages, and questions that match no tag,
are skipped. The measure is nDCG@10 (Järvelin and Kekäläinen, Cumulated gain-based evaluation of IR techniques). Because
relevance compares words, it favours full-text search.

Elanus runs in process, and searches vectors exactly. It needs a Parquet file with the columns description, tags and
embedding: by default the whole archive if present, or else the bundled sample, which mostly holds what dense searches
find.

`relevance_typos.py` then measures the correction of typos.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.parts.relevance_typos import print_typos
from bench.support.results import print_row, print_table
from elanus.model.columns import Column
from elanus.model.requests import (
    CreateCollectionRequest,
    HybridSearchRequest,
    IncomingField,
    InsertRequest,
    SearchReply,
    SearchRequest,
)
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import DataType
from elanus.testing.client import STRONG, Client
from elanus.testing.harness.standalone import Options, RealBackend, World
from elanus.text.analyzer import make_analyzer

K = 10
DEPTH = 100
"""Hits per request of the hybrid search."""
BATCH = 5000
ENGLISH = '{"type": "english"}'
COLUMNS = ["description", "tags", "embedding"]


# --- the measure ----------------------------------------------------------------------------------------------------
def words(texts: Sequence[str]) -> list[set[str]]:
    """Return the stems of each text."""
    tokens = make_analyzer(ENGLISH).tokens([re.sub(r"[-:_]", " ", text) for text in texts])
    terms = tokens.terms.to_pylist()
    numbers = np.split(tokens.term_numbers, tokens.offsets[1:-1])
    return [{terms[number] for number in of_text} for of_text in numbers]


def relevance(questions: Sequence[str], tags: Sequence[str]) -> np.ndarray:
    """Return the relevance of each package to each question, from 0 to 1, with shape (questions, packages)."""
    holders: dict[str, list[int]] = {}
    for package, held in enumerate(words(tags)):
        for word in held:
            holders.setdefault(word, []).append(package)
    found = np.zeros((len(questions), len(tags)))
    for question, request in enumerate(words(questions)):
        weights = {word: np.log(len(tags) / len(holders[word])) for word in sorted(request) if word in holders}
        for word, weight in weights.items():
            found[question, holders[word]] += weight / sum(weights.values())
    return found


def ndcg(relevances: np.ndarray, hits: np.ndarray) -> np.ndarray:
    """Return each question's nDCG from its hits, which have shape (questions, K)."""
    discounts = 1 / np.log2(np.arange(2, K + 2))
    gained = np.take_along_axis(relevances, hits, axis=1) @ discounts
    best = -np.sort(-relevances, axis=1)[:, :K] @ discounts
    return np.asarray(gained / best)


# --- searches -------------------------------------------------------------------------------------------------------
def vectors(table: pa.Table) -> np.ndarray:
    """Return the column `embedding` as a matrix."""
    flat = table["embedding"].combine_chunks().flatten().to_numpy(zero_copy_only=False)
    return np.ascontiguousarray(flat.reshape(len(table), -1), np.float32)


async def fill(world: World, packages: pa.Table) -> None:
    """Create and load a collection whose keys are the packages' positions."""
    made = vectors(packages)
    fields = (
        FieldSchema(0, "id", DataType.INT64, is_primary=True),
        FieldSchema(
            0,
            "text",
            DataType.VARCHAR,
            type_params={"max_length": "9999", "enable_analyzer": "true", "analyzer_params": ENGLISH},
        ),
        FieldSchema(0, "words", DataType.SPARSE_FLOAT_VECTOR),
        FieldSchema(0, "meaning", DataType.FLOAT_VECTOR, type_params={"dim": str(made.shape[1])}),
    )
    counted = FunctionSchema(0, "count", 1, input_field_names=("text",), output_field_names=("words",))
    await world.proxy.create_collection(
        CreateCollectionRequest(schema=CollectionSchema(name="c", fields=fields, functions=(counted,)))
    )
    client = Client(world)
    await client.index("words", {"index_type": "SPARSE_INVERTED_INDEX", "metric_type": "BM25"})
    await client.index("meaning", {"index_type": "FLAT", "metric_type": "COSINE"})
    texts = packages["description"].combine_chunks().cast(pa.large_string())
    for start in range(0, len(packages), BATCH):
        stop = min(start + BATCH, len(packages))
        columns = (
            IncomingField(name="id", data_type=DataType.INT64, column=Column(np.arange(start, stop))),
            IncomingField(name="text", data_type=DataType.VARCHAR, column=Column(texts[start:stop])),
            IncomingField(name="meaning", data_type=DataType.FLOAT_VECTOR, column=Column(made[start:stop])),
        )
        await world.proxy.insert(InsertRequest(collection="c", fields=columns, row_count=stop - start))
    await client.load()


def search(field: str, queries: np.ndarray, limit: int) -> SearchRequest:
    """Return one request with all questions."""
    kind = DataType.VARCHAR if field == "words" else DataType.FLOAT_VECTOR
    params = {"anns_field": field, "topk": str(limit)}
    return SearchRequest(collection="c", queries=queries, query_type=kind, params=params, consistency=STRONG)


def first(reply: SearchReply, question_count: int) -> np.ndarray:
    """Return each question's first K hits. Missing hits are -1, which selects a relevance of zero."""
    found = np.full((question_count, K), -1)
    keys = np.split(np.asarray(reply.keys.values), np.cumsum(reply.counts)[:-1])
    for position, own in enumerate(keys):
        found[position, : len(own)] = own[:K]
    return found


async def answers(packages: pa.Table, questions: pa.Table, directory: str) -> dict[str, np.ndarray]:
    """Return the top hits of each kind of search."""
    world = World(RealBackend(directory), Options())
    await world.start()
    await fill(world, packages)
    request = {"words": np.array(questions["text"].to_pylist(), object), "meaning": vectors(questions)}
    both = HybridSearchRequest(
        collection="c",
        requests=tuple(search(field, queries, DEPTH) for field, queries in request.items()),
        rank_params={"strategy": "rrf", "params": '{"k": 60}', "limit": str(K)},
        consistency=STRONG,
    )
    found = {
        "vectors (COSINE)": await world.proxy.search(search("meaning", request["meaning"], K)),
        "words (BM25)": await world.proxy.search(search("words", request["words"], K)),
        "both (RRF)": await world.proxy.hybrid_search(both),
    }
    await world.stop()
    return {name: first(reply, len(questions)) for name, reply in found.items()}


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(prog="python -m bench.parts.relevance", description=__doc__.split("\n\n")[0])
    known = next((path for path in (FULL_DATA, SAMPLE) if path.exists()), None)
    parser.add_argument("--packages", type=Path, default=known, help="Parquet file of packages (%(default)s)")
    parser.add_argument("--typos", type=Path, metavar="DIRECTORY", help="more data for typos; see relevance_typos.py")
    options = parser.parse_args(arguments)
    packages_file = options.packages
    try:
        packages = pq.read_table(packages_file, columns=COLUMNS)
    except (OSError, TypeError, pa.ArrowInvalid) as error:
        parser.error(f"needs a Parquet file with the columns {', '.join(COLUMNS)}: {error}")
    questions = pq.read_table(SAMPLE.with_name("queries.parquet"))
    descriptions = packages["description"].to_pylist()
    packages = packages.filter(pc.greater(pc.list_value_length(packages["tags"]), 0))
    relevances = relevance(questions["text"].to_pylist(), [" ".join(tags) for tags in packages["tags"].to_pylist()])
    judged = np.flatnonzero(relevances.any(axis=1))
    # The last column stands for missing hits.
    relevances = np.column_stack((relevances[judged], np.zeros(len(judged))))
    with tempfile.TemporaryDirectory(prefix="bench-relevance-") as directory:
        found = asyncio.run(answers(packages, questions.take(judged), directory))
    print(f"{len(packages):,} packages of {packages_file}, {len(judged)} questions")
    print_table(["Search", "nDCG@10", "Standard error", "Questions without a relevant hit"])
    for name, hits in found.items():
        each = ndcg(relevances, hits)
        error = each.std(ddof=1) / np.sqrt(len(each))
        print_row(name, f"{each.mean():.3f}", f"{error:.3f}", np.count_nonzero(each == 0))
    print_typos(descriptions, options.typos)


if __name__ == "__main__":
    main()
