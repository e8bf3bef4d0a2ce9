"""The implementation of `elanus list` and `elanus drop`."""

from __future__ import annotations

import argparse
import json
from contextlib import suppress
from typing import Final

from elanus.app.commands.route_session import RouteSession, open_session
from elanus.app.commands.terminal import ask, print_note, table, write_output
from elanus.app.commands.undo_advice import describe_undrop
from elanus.base.counts import count_of
from elanus.base.errors import ElanusError

_COUNT: Final = "count(*)"


def run_list(args: argparse.Namespace) -> None:
    """Run `elanus list`."""
    with open_session(args) as session:
        counts = {
            name: _count_rows(session, name) for name in sorted(session.post("/v2/vectordb/collections/list", {}))
        }
    if args.json:
        entries = [{"name": name, "rowCount": count} for name, count in counts.items()]
        write_output(f"{json.dumps(entries, indent=2)}\n")
    elif counts:
        rows = [(name, "?" if count is None else f"{count:,}") for name, count in counts.items()]
        write_output(table(("COLLECTION", "ROWS"), rows))
    else:
        print_note("There are no collections.")


def run_drop(args: argparse.Namespace) -> None:
    """Run `elanus drop`. Raises ElanusError unless the user confirms."""
    with open_session(args) as session:
        name = session.describe(args.collection).name  # The server would also drop a missing one without an error.
        if name != args.collection:
            raise ElanusError(f"{args.collection} is an alias of {name}: name the collection itself")
        count = _count_rows(session, name)
        subject = name if count is None else f"{name} with its {count_of(count, 'row')}"
        print_note(describe_undrop(args, session, name))
        if not args.yes and not ask(f"Drop {subject}?", f"pass --yes to drop {subject}"):
            raise ElanusError("nothing was dropped")
        session.post("/v2/vectordb/collections/drop", {"collectionName": name})
    print_note(f"Dropped {subject}.")


def _count_rows(session: RouteSession, name: str) -> int | None:
    """Return the server's statistics if the rows cannot be queried, and None if the user may not see those either."""
    collection = {"collectionName": name}
    with suppress(ElanusError):
        if session.post("/v2/vectordb/collections/get_load_state", collection)["loadState"] == "LoadStateLoaded":
            query = collection | {"filter": "", "outputFields": [_COUNT], "consistencyLevel": "Strong"}
            return int(session.post("/v2/vectordb/entities/query", query)[0][_COUNT])
    with suppress(ElanusError):
        return int(session.post("/v2/vectordb/collections/get_stats", collection)["rowCount"])
    return None
