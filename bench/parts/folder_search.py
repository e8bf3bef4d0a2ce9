"""nDCG@10 of `elanus import` and `elanus search` on collections with human judgments, beside bm25s.

    make bench PART=folder_search ARGS="DATA"

DATA is a directory that you fill with any of these. Nothing of them is downloaded or distributed here.

- A directory with `cran.all.1400`, `cran.qry` and `cranqrel`: the Cranfield collection, by Cyril Cleverdon and his
  colleagues (https://ir.dcs.gla.ac.uk/resources/test_collections/cran/).
- `xquad.LANGUAGE.json`: XQuAD, by Mikel Artetxe, Sebastian Ruder and Dani Yogatama, from SQuAD by Pranav Rajpurkar and
  others (CC BY-SA 4.0, https://github.com/google-deepmind/xquad). Each paragraph's first question has to find it.
- A directory in BEIR's layout: `corpus.jsonl`, `queries.jsonl` and `qrels/test.tsv`.

Each document becomes a Markdown file, and its rank is that of its best passage. The run fails if the default search is
more than 0.02 below the better of its two halves.
"""

from __future__ import annotations

import argparse
import io
import json
import re
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, redirect_stdout
from pathlib import Path
from typing import NamedTuple

import numpy as np

import elanus
from bench.support.results import print_row, print_table
from elanus.app.cli import main as run_command
from elanus.client.text_plan import FUSED_CANDIDATES, RERANKED_CANDIDATES

RANKS = 10
SHORTFALL_MAX = 0.02
SEARCHES = {"BM25": ("--field", "words"), "Embeddings": ("--field", "embedding"), "Default": ()}
STEMMERS = {"en": "english", "de": "german", "es": "spanish", "ru": "russian", "el": "greek", "tr": "turkish"}

Rankings = Mapping[str, Sequence[str]]
"""The keys of the documents that each query finds, best first."""


class Judged(NamedTuple):
    """`documents` has each key's title and text, and `gains` the relevance of documents for each query."""

    language: str
    documents: dict[str, tuple[str, str]]
    queries: dict[str, str]
    gains: dict[str, dict[str, int]]


def load_collection(path: Path) -> Judged | None:
    if path.match("xquad.*.json"):
        return load_xquad(path)
    if (path / "cranqrel").exists():
        return load_cranfield(path)
    return load_beir(path) if (path / "corpus.jsonl").exists() else None


def load_xquad(path: Path) -> Judged:
    """The articles' titles are English in every language, so they are left out."""
    paragraphs = [paragraph for article in json.loads(path.read_bytes())["data"] for paragraph in article["paragraphs"]]
    documents = {str(number): ("", paragraph["context"]) for number, paragraph in enumerate(paragraphs)}
    queries = {str(number): paragraph["qas"][0]["question"] for number, paragraph in enumerate(paragraphs)}
    return Judged(path.name.split(".")[1], documents, queries, {key: {key: 1} for key in queries})


def read_smart_records(path: Path) -> Iterator[tuple[str, dict[str, str]]]:
    for record in re.split(r"(?m)^\.I ", path.read_text(errors="replace"))[1:]:
        key, *parts = re.split(r"(?m)^\.([A-Z]) *$", record)
        yield str(int(key)), {name: " ".join(text.split()) for name, text in zip(parts[::2], parts[1::2], strict=True)}


def load_cranfield(path: Path) -> Judged:
    gains: dict[str, dict[str, int]] = defaultdict(dict)
    for query, document, grade in map(str.split, (path / "cranqrel").read_text().splitlines()):
        if 1 <= int(grade) <= 4:  # -1 marks the paper from which the question came.
            gains[query][document] = 1
    documents = {}
    for key, record in read_smart_records(path / "cran.all.1400"):
        title = record.get("T", "")
        documents[key] = (title, record.get("W", "").removeprefix(title).strip())
    # The judgments number the queries by their position.
    queries = {str(number): record["W"] for number, (_, record) in enumerate(read_smart_records(path / "cran.qry"), 1)}
    return Judged("en", documents, queries, gains)


def load_beir(path: Path) -> Judged:
    gains: dict[str, dict[str, int]] = defaultdict(dict)
    for query, document, gain in map(str.split, (path / "qrels/test.tsv").read_text().splitlines()[1:]):
        if int(gain) > 0:
            gains[query][document] = int(gain)
    corpus, queries = (
        map(json.loads, (path / f"{name}.jsonl").read_bytes().splitlines()) for name in ("corpus", "queries")
    )
    documents = {row["_id"]: (row["title"], row["text"]) for row in corpus}
    return Judged("en", documents, {row["_id"]: row["text"] for row in queries if row["_id"] in gains}, gains)


def ndcg(ranking: Sequence[str], gains: Mapping[str, int]) -> float:
    """Return nDCG@10. A document counts at its first place in the ranking."""

    def discounted(values: Sequence[int]) -> float:
        return float(sum(value / np.log2(rank + 1) for rank, value in enumerate(values[:RANKS], 1)))

    ideal = discounted(sorted(gains.values(), reverse=True))
    return discounted([gains.get(key, 0) for key in dict.fromkeys(ranking)]) / ideal


def mean_ndcg(rankings: Rankings, judged: Judged) -> float:
    return float(np.mean([ndcg(ranking, judged.gains[query]) for query, ranking in rankings.items()]))


def rank_with_bm25s(judged: Judged) -> Rankings:
    """Rank whole documents. bm25s cannot split Chinese, so it gets jieba's words."""
    import bm25s
    import rjieba
    import Stemmer

    def tokenize(texts: list[str]) -> list[list[str]]:
        if judged.language == "zh":
            return [[word.lower() for word in rjieba.cut_for_search(text) if word.isalnum()] for text in texts]
        stemmer = Stemmer.Stemmer(STEMMERS[judged.language]) if judged.language in STEMMERS else None
        stopwords = judged.language if judged.language in ("en", "de", "es", "ru") else None
        return bm25s.tokenize(texts, stopwords=stopwords, stemmer=stemmer, return_ids=False, show_progress=False)

    keys = np.array(list(judged.documents))
    index = bm25s.BM25(k1=1.2, b=0.75)
    index.index(tokenize([f"{title} {text}" for title, text in judged.documents.values()]), show_progress=False)
    numbers, scores = index.retrieve(tokenize(list(judged.queries.values())), k=RANKS, show_progress=False)
    return {query: list(keys[numbers[row][scores[row] > 0]]) for row, query in enumerate(judged.queries)}


def rank_with_elanus(store: str, queries: Mapping[str, str], limit: int, options: Sequence[str]) -> Rankings:
    rankings = {}
    for key, query in queries.items():
        words = ["search", "judged", "--from", store, "--json", "--columns", "path", "--limit", str(limit), *options]
        with redirect_stdout(io.StringIO()) as printed:
            run_command([*words, "--", query])
        rankings[key] = [hit["path"].removesuffix(".md") for hit in json.loads(printed.getvalue())]
    return rankings


def measure(judged: Judged, directory: Path, reranked_count: int) -> tuple[dict[str, float], str]:
    """Return each search's nDCG, and the reranker's gain over the default on the first queries."""
    folder, store = directory / "judged", str(directory / "store")
    folder.mkdir(parents=True, exist_ok=True)
    for key, (title, text) in judged.documents.items():
        (folder / f"{key}.md").write_text(f"# {title}\n\n{text}\n" if title else f"{text}\n", encoding="utf-8")
    reranked = dict(list(judged.queries.items())[:reranked_count]) if judged.language == "en" else {}
    gain = ""
    try:
        with closing(elanus.connect(store)):  # keeps the models loaded between the commands
            with redirect_stdout(sys.stderr):
                run_command(["import", str(folder), "--to", store, "--yes"])
            rankings = {
                name: rank_with_elanus(store, judged.queries, FUSED_CANDIDATES, options)
                for name, options in SEARCHES.items()
            }
            if reranked:
                before = mean_ndcg({query: rankings["Default"][query] for query in reranked}, judged)
                after = mean_ndcg(rank_with_elanus(store, reranked, RERANKED_CANDIDATES, ["--rerank"]), judged)
                gain = f"{after - before:+.3f} on {len(reranked)} queries"
    finally:
        elanus.stop(store)
    rankings["bm25s"] = rank_with_bm25s(judged)
    return {name: mean_ndcg(ranking, judged) for name, ranking in rankings.items()}, gain


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the directory with the collections")
    parser.add_argument(
        "--work", type=Path, help="keep the stores here, so that a later run embeds only what has changed"
    )
    parser.add_argument("--rerank", type=int, default=0, metavar="N", help="also rerank the first N English queries")
    arguments = parser.parse_args()
    collections = {path.name: judged for path in sorted(arguments.data.glob("*")) if (judged := load_collection(path))}
    if not collections:
        parser.error(f"{arguments.data} has none of the collections that --help names")
    shortfalls = []
    print_table(("Collection", "Documents", "Queries", *SEARCHES, "bm25s", "Gain of `--rerank`"))
    with tempfile.TemporaryDirectory() as scratch:
        for name, judged in collections.items():
            scores, gain = measure(judged, (arguments.work or Path(scratch)) / name, arguments.rerank)
            figures = (f"{score:.3f}" for score in scores.values())
            print_row(name, f"{len(judged.documents):,}", f"{len(judged.queries):,}", *figures, gain)
            if scores["Default"] < max(scores["BM25"], scores["Embeddings"]) - SHORTFALL_MAX:
                shortfalls.append(name)
    if shortfalls:
        raise SystemExit(f"the default search is much worse than its better half on {', '.join(shortfalls)}")


if __name__ == "__main__":
    main()
