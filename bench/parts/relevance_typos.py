"""What `correct_typos` repairs, breaks and costs: the second half of `make bench PART=relevance`.

A row of a table is searched for by its two longest words, and a paragraph of XQuAD by its questions. The longest word
then gets a keyboard slip, or one of the common misspellings that codespell lists. The measure is MRR@10.

`--typos DIRECTORY` adds any of these files. Nothing of them is downloaded or distributed here.

- `dictionary.txt`, from codespell (https://github.com/codespell-project/codespell), for the misspellings.
- `xquad.LANGUAGE.json`: XQuAD, by Mikel Artetxe, Sebastian Ruder and Dani Yogatama (CC BY-SA 4.0,
  https://github.com/google-deepmind/xquad).
- `NAME.LANGUAGE.txt`, with a row in each line.

LANGUAGE is one of `KEYBOARDS`.
"""

from __future__ import annotations

import json
import random
import re
import statistics
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from pymilvus import DataType, Function, FunctionType, MilvusClient

import elanus
from bench.support.raw_calls import start
from bench.support.results import print_row, print_table
from bench.systems.client import wait_for

K = 10
QUESTION_COUNT = 1000
SEGMENT_COUNT = 20
TURN_COUNT, TURN_QUESTIONS = 7, 100
ON = {"params": {"correct_typos": True}}
KEYBOARDS = {
    "en": ("qwertyuiop", "asdfghjkl", "zxcvbnm"),
    "de": ("qwertzuiopü", "asdfghjklöä", "yxcvbnm"),
    "es": ("qwertyuiop", "asdfghjklñ", "zxcvbnm"),
    "fr": ("azertyuiop", "qsdfghjklm", "wxcvbn"),
    "ru": ("йцукенгшщзхъ", "фывапролджэ", "ячсмитьбю"),
}
WORD = re.compile(r"[^\W\d_]+")
MISTYPED_LETTERS_MIN = 4


class Question(NamedTuple):
    text: str
    wanted: str
    """The text of the row that it should find."""


class Corpus(NamedTuple):
    name: str
    language: str
    texts: Sequence[str]
    questions: Sequence[Question]


def ask_table(name: str, language: str, texts: Sequence[str]) -> Corpus:
    """Return a table with questions for a sample of its rows."""
    questions = [
        Question(" ".join(sorted(dict.fromkeys(WORD.findall(text.lower())), key=len)[-2:]), text)
        for text in random.Random(0).sample(texts, min(QUESTION_COUNT, len(texts)))
    ]
    return Corpus(name, language, texts, [question for question in questions if question.text])


def read_corpora(directory: Path) -> Iterator[Corpus]:
    for language in KEYBOARDS:
        for path in sorted(directory.glob(f"*.{language}.txt")):
            yield ask_table(path.stem, language, path.read_text("utf-8").splitlines())
        for path in directory.glob(f"xquad.{language}.json"):
            paragraphs = [one for article in json.loads(path.read_bytes())["data"] for one in article["paragraphs"]]
            questions = [Question(asked["question"], one["context"]) for one in paragraphs for asked in one["qas"]]
            yield Corpus(path.stem, language, [one["context"] for one in paragraphs], questions)


def read_misspellings(path: Path) -> dict[str, list[str]]:
    """Return the misspellings of each English word."""
    by_word = defaultdict(list)
    for line in path.read_text("utf-8").splitlines():
        wrong, right = line.split("->")
        if wrong.isalpha() and right.isalpha():
            by_word[right].append(wrong)
    return by_word


def list_slips(word: str, keyboard: Sequence[str], rng: random.Random) -> list[str]:
    """At one position, hit a neighbouring key instead or as well, omit the letter, or swap it with the next."""
    while True:
        at = rng.randrange(len(word))
        head, letter, tail = word[:at], word[at], word[at + 1 :]
        neighbours = [
            key
            for number, row in enumerate(keyboard)
            if (column := row.find(letter.lower())) >= 0
            for near in keyboard[max(0, number - 1) : number + 2]
            for key in near[max(0, column - 1) : column + 2]
        ]
        key = rng.choice(neighbours or letter)
        slips = [head + key + tail, head + letter + key + tail, head + tail, head + tail[:1] + letter + tail[1:]]
        if slips := [slip for slip in slips if slip.lower() != word.lower()]:
            return slips


def mistype(corpus: Corpus, misspellings: Mapping[str, list[str]] | None = None) -> list[Question]:
    """Return the questions with a slip, or one of the `misspellings`, in the longest word that can have it."""
    rng, mistyped = random.Random(0), []
    for question in corpus.questions:
        words = [word for word in WORD.findall(question.text)[::-1] if len(word) >= MISTYPED_LETTERS_MIN]
        for word in sorted(words, key=len, reverse=True):
            keyboard = KEYBOARDS[corpus.language]
            if wrong := list_slips(word, keyboard, rng) if misspellings is None else misspellings.get(word.lower()):
                text = re.sub(rf"\b{word}\b", rng.choice(wrong), question.text, count=1)
                mistyped.append(question._replace(text=text))
                break
    return mistyped


def measure_mrr(client: MilvusClient, questions: Sequence[Question], params: dict[str, Any]) -> float:
    total = 0.0
    for question in questions:
        (hits,) = client.search("texts", [question.text], limit=K, output_fields=["text"], search_params=params)
        total += next((1 / rank for rank, hit in enumerate(hits, 1) if hit["text"] == question.wanted), 0)
    return total / len(questions)


def describe_false_corrections(client: MilvusClient, prose: Corpus) -> tuple[int, str, str]:
    """Return how many correct words of the prose find nothing, the share of them that is replaced, and examples."""
    words = sorted({word for text in prose.texts for word in WORD.findall(text) if word.islower() and len(word) >= 5})
    words = random.Random(0).sample(words, QUESTION_COUNT)
    absent = [word for word, hits in zip(words, client.search("texts", words, limit=1), strict=True) if not hits]
    found = client.search("texts", absent, limit=1, search_params=ON, output_fields=["$query"])
    changes = [f"{word} → {hits[0]['$query']}" for word, hits in zip(absent, found, strict=True) if hits]
    return len(absent), f"{len(changes) / len(absent):.0%}", ", ".join(changes[:4])


def import_corpus(client: MilvusClient, corpus: Corpus) -> None:
    client.drop_collection("texts")
    rows = [{"id": number, "text": text} for number, text in enumerate(corpus.texts)]
    elanus.import_table(client, "texts", rows, words="text", progress=False)
    client.query("texts", limit=1, consistency_level="Strong")


def print_quality(client: MilvusClient, corpus: Corpus, misspellings: Mapping[str, list[str]]) -> None:
    kinds = {"none": corpus.questions, "keyboard slip": mistype(corpus)}
    if misspellings and corpus.language == "en":
        kinds["misspelling"] = mistype(corpus, misspellings)
    typed_correctly = measure_mrr(client, corpus.questions, {})
    for kind, questions in kinds.items():
        off, on = (measure_mrr(client, questions, params) for params in ({}, ON))
        shares = f"{off / typed_correctly:.3f} → {on / typed_correctly:.3f}"
        print_row(corpus.name, kind, f"{len(questions):,}", f"{off:.3f}", f"{on:.3f}", shares)


def fill_segments(client: MilvusClient, texts: Sequence[str]) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field(
        "text", DataType.VARCHAR, max_length=9999, enable_analyzer=True, analyzer_params={"type": "english"}
    )
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("count", FunctionType.BM25, ["text"], ["words"]))
    indexes = client.prepare_index_params("words", index_type="AUTOINDEX", metric_type="BM25")
    properties = {"collection.autocompaction.enabled": "false"}
    client.create_collection("segments", schema=schema, index_params=indexes, properties=properties)
    for part in range(SEGMENT_COUNT):
        client.insert("segments", [{"id": key, "text": texts[key]} for key in range(part, len(texts), SEGMENT_COUNT)])
        client.flush("segments")
    wait_for(lambda: not client.describe_index("segments", "words")["pending_index_rows"], "the indexes")


def print_cost(client: MilvusClient, pid: int, corpus: Corpus) -> None:
    """Print the server's CPU time for a search. The ways take turns. Known words are cached, as is usual."""
    fill_segments(client, corpus.texts)
    ways = {"Off": (corpus.questions, {}), "Known words": (corpus.questions, ON), "One slip": (mistype(corpus), ON)}
    costs_ms = defaultdict(list)

    def run(questions: Sequence[Question], params: dict[str, Any]) -> float:
        before_s = sum(psutil.Process(pid).cpu_times()[:2])
        for question in questions:
            client.search("segments", [question.text], limit=K, search_params=params)
        return 1000 * (sum(psutil.Process(pid).cpu_times()[:2]) - before_s) / len(questions)

    for turn in range(TURN_COUNT):
        own = slice(turn * TURN_QUESTIONS, (turn + 1) * TURN_QUESTIONS)
        run(corpus.questions[own], {})
        for name, (questions, params) in ways.items():
            costs_ms[name].append(
                run(3 * list(questions[own]) if questions is corpus.questions else questions[own], params)
            )
    print_table([f"Search of {SEGMENT_COUNT} segments", "CPU ms", "Added, as a multiple of the search"])
    for name, own_ms in costs_ms.items():
        added = statistics.median(one / off - 1 for one, off in zip(own_ms, costs_ms["Off"], strict=True))
        print_row(name, f"{statistics.median(own_ms):.2f}", f"{added:.2f}")


def print_typos(descriptions: Sequence[str], directory: Path | None) -> None:
    """Print the tables, for the Debian descriptions and the files in `directory`."""
    debian = ask_table("Debian", "en", descriptions)
    dictionary = None if directory is None else directory / "dictionary.txt"
    misspellings = read_misspellings(dictionary) if dictionary is not None and dictionary.exists() else {}
    corpora = [debian, *(() if directory is None else read_corpora(directory))]
    prose = {corpus.language: corpus for corpus in corpora if corpus.name.startswith("xquad.")}
    false_corrections = []
    with ExitStack() as stack:
        server, port = start(stack, None, "--processes", "1")
        client = stack.enter_context(closing(MilvusClient(f"http://127.0.0.1:{port}")))
        print_table(["Collection", "Typo", "Questions", "MRR@10", "With `correct_typos`", "Over correctly typed"])
        for corpus in corpora:
            import_corpus(client, corpus)
            print_quality(client, corpus, misspellings)
            if (own := prose.get(corpus.language, corpus)) is not corpus:
                false_corrections.append((corpus.name, *describe_false_corrections(client, own)))
        if false_corrections:
            print_table(
                ["Collection", "Correct words of XQuAD that it lacks", "Replaced", "Such as"], false_corrections
            )
        print_cost(client, server.pid, debian)
    if not misspellings:
        print("\nMisspellings were not measured: they need codespell's dictionary.txt in --typos DIRECTORY.")
