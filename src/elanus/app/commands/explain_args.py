"""The flags of `elanus search`, `query`, `explain` and `why-not`. The implementations are imported on demand."""

from __future__ import annotations

import argparse
import json
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from elanus.app.commands.command_table import Implementation
from elanus.app.commands.connection_args import add_connection
from elanus.model.durations import parse_duration_ms

SEARCH: Final = (
    "Search a collection, and print the hits with their source. Words are searched in every field that an embedding "
    "or BM25 function fills, and the scores of each field, scaled from 0 to 1, are added."
)
QUERY: Final = "Print the rows that match a filter, and how many there are. Long values are cut, except with --json."
RERANKER: Final = "ms-marco-MiniLM-L6-v2"
EXPLAIN: Final = (
    "Run a search, hybrid search or query, and print the stages that it ran with their times, and advice. "
    "Without WORDS, --vector, --text or --like it is a query."
)
WHY_NOT: Final = "Run a search, and say why it does not return the row with a primary key."


def add(commands: Any) -> None:
    command = commands.add_parser("search", description=SEARCH)
    command.add_argument("collection", metavar="NAME", help="the collection").required = False  # The error lists them.
    add_store(command)
    _add_read(command)
    command.add_argument("--rerank", action="store_true", help="order the best hits by a local model, which is slower")
    command.add_argument(
        "--reranker",
        metavar="NAME",
        help=f"like --rerank, with this hub name, directory or plug-in (default: {RERANKER})",
    )
    command.set_defaults(action=Implementation("search", "run_search"))
    command = commands.add_parser("query", description=QUERY)
    add_collection(command)
    _add_selection(command)
    command.add_argument("--count", action="store_true", help="print only the number of rows")
    command.set_defaults(vector=None, text=None, like=None, field=None, params=None)
    command.set_defaults(action=Implementation("search", "run_query"))
    command = commands.add_parser("explain", description=EXPLAIN)
    add_collection(command)
    _add_read(command)
    command.set_defaults(action=Implementation("explain", "run_explain"))
    command = commands.add_parser("why-not", description=WHY_NOT)
    add_collection(command)
    command.add_argument("id", metavar="ID", help="the primary key of the missing row")
    _add_read(command)
    command.set_defaults(action=Implementation("explain", "run_why_not"))


def add_collection(command: argparse.ArgumentParser, *, prints_json: bool = True) -> None:
    """Add the arguments that name a collection and its server, and `--json` if the command `prints_json`."""
    command.add_argument("collection", metavar="NAME", help="the collection")
    add_store(command, prints_json=prints_json)


def add_store(command: argparse.ArgumentParser, *, prints_json: bool = True) -> None:
    """Add the arguments that name a server and a database, and `--json` if the command `prints_json`."""
    target_help = "a data directory, or the address of a server (http://HOST:PORT)"
    command.add_argument("--from", dest="place", metavar="STORE", required=True, help=target_help)
    command.add_argument("--database", metavar="NAME", default="", help="the collection's database")
    add_connection(command)
    if prints_json:
        command.add_argument("--json", action="store_true", help="print the answer as JSON")


class _JoinWords(argparse.Action):
    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        setattr(namespace, self.dest, " ".join(values))


def _add_read(command: argparse.ArgumentParser) -> None:
    words_help = "what to search for, unless an option says it"
    # With nargs="*", older versions of argparse would not find the words after an option.
    command.add_argument("words", metavar="WORDS", nargs="+", action=_JoinWords, help=words_help).required = False
    query = command.add_mutually_exclusive_group()
    query.add_argument("--vector", metavar="JSON", type=json_value, help="search for this vector, such as '[0.1, 0.2]'")
    query.add_argument("--text", help="search for this text, by BM25 or the field's embedding function")
    query.add_argument("--like", metavar="ID", help="search for the vector of the row with this primary key")
    command.add_argument("--field", metavar="NAME", help="the vector field, if there are several")
    command.add_argument("--params", metavar="JSON", type=json_value, help="search parameters, such as '{\"ef\": 64}'")
    command.add_argument(
        "--correct-typos", action="store_true", help="replace a word that no row has by its commonest similar spelling"
    )
    _add_selection(command)


def _add_selection(command: argparse.ArgumentParser) -> None:
    command.add_argument("--filter", help="such as 'year > 1990'")
    command.add_argument("--limit", metavar="N", type=int, help="the number of hits or rows (default: 10)")
    command.add_argument("--columns", metavar="NAME,…", help="the output fields")
    command.add_argument("--partitions", metavar="NAME,…", help="read only these partitions")
    command.add_argument(
        "--consistency", choices=("Strong", "Session", "Bounded", "Eventually"), help="the consistency level"
    )
    add_principal(command)
    command.add_argument(
        "--body",
        metavar="FILE",
        help="the JSON body of a REST search, hybrid search or query (- for standard input); other flags override it",
    )


def add_principal(command: argparse.ArgumentParser) -> None:
    """Add the flags of which a collection with row-level security needs one."""
    choice = command.add_mutually_exclusive_group()
    choice.add_argument("--principal", metavar="NAME", default="", help="apply the row policies for this principal")
    choice.add_argument("--skip-rls", action="store_true", help="ignore the row policies")


def add_as_of(command: argparse.ArgumentParser, what: str) -> None:
    """Add `--as-of`, whose help starts with `what`."""
    text = f"{what} as of this time, such as 2026-01-31T10:00:00Z (local if it has no offset), or this long ago: 10m"
    command.add_argument("--as-of", metavar="TIME", type=_time, help=text)


def _time(text: str) -> datetime:
    try:
        if (ago_ms := parse_duration_ms(text)) is not None:
            return datetime.now(UTC) - timedelta(milliseconds=ago_ms)
        return datetime.fromisoformat(text.removeprefix("@")).astimezone(UTC)
    except ValueError, OverflowError, OSError:
        raise argparse.ArgumentTypeError("not a time such as 2026-01-31T10:00:00Z, or a duration such as 10m") from None


def json_value(text: str) -> Any:
    """Parse a flag's JSON. Raises ArgumentTypeError if it is invalid."""
    try:
        return json.loads(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"not JSON: {error}") from None
