"""How often a search of the imported manual has the right page among three hits: `make bench PART=folder_search`.

It runs `elanus import docs` and `elanus search` on an embedded store. The questions and their pages are model-labelled.
"""

from __future__ import annotations

import argparse
import io
import json
import tempfile
from contextlib import closing, redirect_stdout
from pathlib import Path

import elanus
from bench.support.results import print_row, print_table
from elanus.app.cli import main as run_command

MANUAL = Path(__file__).resolve().parents[2] / "docs"
QUESTIONS = {
    "I removed some rows by mistake, can I get them back?": "guides/undo.md",
    "How do I make sure that a person's data is physically gone?": "guides/erasure.md",
    "How much RAM do I need for ten million vectors?": "guides/sizing.md",
    "How do I turn on TLS and passwords?": "guides/security.md",
    "Can a single server keep its data in S3?": "guides/bucket.md",
    "How do I install it with Helm?": "guides/kubernetes.md",
    "Why is a row missing from my search results?": "guides/explain.md",
    "How do I combine keyword and semantic search?": "guides/hybrid-search.md",
    "How do I keep the data of my customers apart?": "guides/multitenancy.md",
    "Let each user see only the rows that belong to them": "guides/row-security.md",
    "Load a spreadsheet into a collection": "guides/import-export.md",
    "Switch to another embedding model without downtime": "guides/models.md",
    "Will I lose writes if the power goes out?": "concepts/durability.md",
    "When does a read see what I have just written?": "concepts/consistency.md",
    "Move my data over from Chroma": "get-started/migration.md",
    "Does it work with LangChain?": "get-started/frameworks.md",
    "Connect from a Go program": "get-started/clients.md",
    "Does it run on Windows or a Mac?": "reference/platforms.md",
    "How do I limit the request rate?": "guides/sizing.md",
    "Who did what, and when? I need a record for compliance": "guides/audit.md",
    "Set up Prometheus alerts and a Grafana dashboard": "guides/monitoring.md",
    "Reject a duplicate primary key on insert": "guides/writes.md",
    "Start a throwaway server in pytest": "guides/testing.md",
    "Write my own index type": "guides/plugins.md",
    "Use Kafka as the write-ahead log": "guides/wal.md",
    "How accurate is my approximate search?": "guides/recall.md",
    "Roll out a new release one node at a time": "guides/upgrades.md",
    "Syntax for matching a value inside a JSON field": "reference/filters.md",
    "Tokenize Japanese text": "reference/analyzers.md",
    "The disk corrupted a file and the server does not start": "guides/recovery.md",
}
SEARCHES = {
    "BM25 alone": ("--field", "words"),
    "Embeddings alone": ("--field", "embedding"),
    "Hybrid, the default": (),
    "Hybrid with `--rerank`": ("--rerank",),
}


def finds_page(store: str, question: str, options: tuple[str, ...]) -> bool:
    with redirect_stdout(io.StringIO()) as printed:
        run_command(["search", "docs", question, "--from", store, "--limit", "3", "--json", *options])
    return QUESTIONS[question] in [hit["path"] for hit in json.loads(printed.getvalue())]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--store", help="keep the store here, so that a later run embeds only what has changed")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        store = arguments.store or directory
        with closing(elanus.connect(store)):  # keeps the models loaded between the commands
            run_command(["import", str(MANUAL), "--to", store, "--yes"])
            print_table(("Search", "Right page"))
            for name, options in SEARCHES.items():
                found_count = sum(finds_page(store, question, options) for question in QUESTIONS)
                print_row(name, f"{found_count} of {len(QUESTIONS)}")
        elanus.stop(store)


if __name__ == "__main__":
    main()
