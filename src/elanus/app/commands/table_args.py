"""The command line of `elanus import` and `elanus export`. Their work stands in `tables.py`, which is loaded when one
of them runs: no other command, and no server, waits for what it needs."""

from __future__ import annotations

import argparse
import os
from importlib import import_module
from typing import Any, Final

from elanus.app.config.settings import TOKEN_VARIABLE

IMPORT: Final = (
    "Take tables into a collection: CSV and other texts, spreadsheets, JSON, Parquet, Arrow, LanceDB, Chroma. Types, "
    "names, key and vectors are proposed after every row was read, and nothing is written before you agree. Whole "
    "collections are copied from a Milvus server, or from a store of milvus-lite."
)
EXPORT: Final = (
    "Write a collection, as it is at this moment, to a file: Parquet, JSON lines or CSV, by the file's name."
)
PLACE: Final = "a folder with its store, or the address of any Milvus server (http://HOST:PORT)"
BUCKET: Final = "s3://BUCKET/PATH, az://… or gs://…"
_WORK: Final = "elanus.app.commands.tables"


def add(commands: Any) -> None:
    """Add the commands."""
    command = commands.add_parser("import", help="take tables into a collection", description=IMPORT)
    command.add_argument(
        "files",
        metavar="FILE",
        nargs="+",
        help=f"tables with the same columns, {BUCKET} for one in a bucket; or a store of Milvus, milvus-lite or Elanus",
    )
    command.add_argument("--to", metavar="PLACE", required=True, help=PLACE)
    command.add_argument("--into", metavar="NAME", help="the collection (default: named as the first file)")
    command.add_argument(
        "--database", metavar="NAME", help="its database; of a whole store the one to copy (default: all of them)"
    )
    command.add_argument("--yes", action="store_true", help="don't ask")
    command.add_argument("--dry-run", action="store_true", help="only show what would be done, as a file for --schema")
    command.add_argument("--schema", metavar="FILE", help="do as this file says, which --dry-run has shown")
    command.add_argument("--embed", metavar="COLUMN", help="let a local model turn these texts into vectors")
    command.add_argument("--skip-bad", metavar="FILE", help="write rows that cannot be taken there, and go on")
    command.add_argument("--encoding", default="", help="of text files, such as cp1252 (default: found out)")
    command.add_argument("--separator", default="", help="between values (default: found out)")
    command.add_argument("--decimal", choices=(".", ","), help="the mark in 1.5 or 1,5 (default: found out)")
    command.add_argument("--dates", choices=("day-first", "month-first"), help="how 01/02/2024 is meant")
    _add_token(command)
    command.add_argument("--from-token", metavar="USER:PASSWORD", default="", help="who asks the server copied from")
    command.set_defaults(action=lambda given: import_module(_WORK).take_in(given))
    command = commands.add_parser("export", help="write a collection to a file", description=EXPORT)
    command.add_argument("collection", metavar="NAME", help="the collection")
    command.add_argument(
        "file", metavar="FILE", help=f"its name ends in .parquet, .jsonl or .csv; {BUCKET} in a bucket"
    )
    command.add_argument("--from", dest="place", metavar="PLACE", required=True, help=PLACE)
    command.add_argument("--database", metavar="NAME", help="the collection's database")
    command.add_argument("--filter", default="", help="only these rows, such as 'year > 1990'")
    command.add_argument("--columns", metavar="NAME,…", help="only these fields")
    _add_token(command)
    command.set_defaults(action=lambda given: import_module(_WORK).write_out(given))


def _add_token(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--token",
        metavar="USER:PASSWORD",
        default=os.environ.get(TOKEN_VARIABLE, ""),
        help=f"who asks (default: ${TOKEN_VARIABLE})",
    )
