"""Analyzers and filters by words beside tantivy, on the same documents: `python -m bench.words`.

The documents are those of `bench.texts`. All is done in one thread: Elanus analyses in batches, tantivy text by text,
as its Python package does. Filters are asked of an index of sealed texts, as a query node asks it, for the mask of all
texts that pass; tantivy counts them. What counts is the processor time of this process.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import tantivy

from bench.texts import WORD, documents, tantivy_index
from elanus.expr.binding.bound_tree import MatchText, Operand, OperandKind
from elanus.index.registry import build_scalar, load_scalar
from elanus.index.scalars.contract import ScalarIndex
from elanus.index.scalars.text_index import WORDS, word_indexes
from elanus.model.columns import Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.text.analyzer import make_analyzer
from elanus.text.matching import TextTest, phrase, some_words

BATCH = 10_000
QUERIES = 200
ANALYZERS = {
    "standard": [tantivy.Filter.lowercase()],
    "english": [tantivy.Filter.lowercase(), tantivy.Filter.stemmer("english"), tantivy.Filter.stopword("english")],
}
FIELD = FieldSchema(
    101, "text", DataType.VARCHAR, type_params={"enable_analyzer": "true", "enable_match": "true"}
)  # fmt: skip


class Filters(NamedTuple):
    """Questions of one kind, as both are asked them."""

    name: str
    tests: list[TextTest]
    queries: list[tantivy.Query]


def spent_s(work: Callable[[], Any]) -> tuple[float, Any]:
    """Processor seconds of the work, and what it gives."""
    started = time.process_time()
    made = work()
    return time.process_time() - started, made


def analysed(texts: Sequence[str]) -> list[str]:
    """Tokens a second of each analyzer."""
    lines = []
    columns = [pa.array(texts[at : at + BATCH], pa.large_string()) for at in range(0, len(texts), BATCH)]
    for name, filters in ANALYZERS.items():
        analyzer = make_analyzer({"type": name})
        analyzer.tokens(columns[0])
        ours_s, counts = spent_s(lambda one=analyzer: [len(one.tokens(column)) for column in columns])
        builder = tantivy.TextAnalyzerBuilder(tantivy.Tokenizer.simple())
        for one in filters:
            builder = builder.filter(one)
        theirs = builder.build()
        theirs_s, others = spent_s(lambda one=theirs: [len(one.analyze(text)) for text in texts])
        assert sum(counts) == sum(others)
        count = sum(counts)
        lines.append(
            f"| {name} | {count / ours_s / 1e6:.1f} | {count / theirs_s / 1e6:.1f} | {theirs_s / ours_s:.1f} |"
        )
    return lines


def indexed(texts: Sequence[str]) -> ScalarIndex:
    """The index of words, from its file."""
    (definition,) = word_indexes(CollectionSchema("bench", (FIELD,)))
    parts = build_scalar(definition, FIELD, Column(pa.array(texts, pa.large_string())))
    return load_scalar(WORDS, memoryview(b"".join(parts)))


def asked(texts: Sequence[str], schema: tantivy.Schema) -> list[Filters]:
    """Words and phrases of documents drawn at random."""
    chance, analyzer = np.random.default_rng(7), make_analyzer()
    found = []
    for name, length, slop in (
        ("1 word", 1, None),
        ("3 words", 3, None),
        ("phrase of 2", 2, 0),
        ("phrase of 3, slop 2", 3, 2),
    ):
        tests: list[TextTest] = []
        queries = []
        while len(tests) < QUERIES:
            words = WORD.findall(texts[int(chance.integers(len(texts)))].lower())
            first = int(chance.integers(max(1, len(words) - length)))
            chosen = words[first : first + length]
            if len(set(chosen)) < length:
                continue
            if slop is None:
                tests.append(some_words(analyzer, " ".join(chosen)))
                terms = [(tantivy.Occur.Should, tantivy.Query.term_query(schema, "body", word)) for word in chosen]
                queries.append(tantivy.Query.boolean_query(terms))
            else:
                tests.append(phrase(analyzer, " ".join(chosen), slop))
                queries.append(tantivy.Query.phrase_query(schema, "body", chosen, slop=slop))
        found.append(Filters(name, tests, queries))
    return found


def matched(texts: Sequence[str], folder: str) -> list[str]:
    """Filters a second, and how long the indexes took."""
    builder = tantivy.SchemaBuilder()
    builder.add_text_field("body", stored=False, tokenizer_name="default", index_option="position")
    schema = builder.build()
    ours_s, index = spent_s(lambda: indexed(texts))
    theirs_s, searcher = spent_s(lambda: tantivy_index(texts, schema, folder))
    lines = [f"| index built, s | {ours_s:.1f} | {theirs_s:.1f} | {theirs_s / ours_s:.1f} |"]
    operand, analyzer = Operand(OperandKind.FIELD, FIELD.field_id, FIELD.name, FIELD.data_type), make_analyzer()

    def count(test: TextTest) -> int:
        lookup = index.lookup(MatchText(operand, analyzer, test))
        assert lookup is not None
        return int(np.count_nonzero(lookup.mask()))

    for filters in asked(texts, schema):
        ours, theirs = (
            lambda one=filters: [count(test) for test in one.tests],
            lambda one=filters: [searcher.search(query, 1).count for query in one.queries],
        )
        ours(), theirs()  # kernels are compiled, and files come into memory
        (ours_s, counts), (theirs_s, others) = spent_s(ours), spent_s(theirs)
        same = sum(mine == other for mine, other in zip(counts, others, strict=True)) / QUERIES
        rates = f"{QUERIES / ours_s:,.0f} | {QUERIES / theirs_s:,.0f} | {theirs_s / ours_s:.2f}"
        lines.append(f"| {filters.name} ({np.mean(counts):,.0f} pass, {same:.0%} equal) | {rates} |")
    return lines


def main() -> None:
    """Print both tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--documents", type=int, default=500_000)
    texts = documents(parser.parse_args().documents)
    write = sys.stdout.write
    write("| analyzer, million tokens/s | Elanus | tantivy | ratio |\n|---|---|---|---|\n")
    write("\n".join(analysed(texts)) + "\n\n")
    write("| filters/s | Elanus | tantivy | ratio |\n|---|---|---|---|\n")
    with tempfile.TemporaryDirectory() as folder:
        write("\n".join(matched(texts, folder)) + "\n")


if __name__ == "__main__":
    main()
