"""The implementation of `elanus history`."""

from __future__ import annotations

import argparse
import json
from typing import Any

from elanus.app.commands.route_session import open_session
from elanus.app.commands.terminal import table, write_output
from elanus.model.history import HISTORY_PROPERTY


def run(args: argparse.Namespace) -> None:
    """Run `elanus history`."""
    with open_session(args) as session:
        history = session.post("/elanus/history", {"collectionName": args.collection})
    write_output((json.dumps(history, indent=2) if args.json else _text(history["ranges"])) + "\n")


def _text(ranges: list[dict[str, Any]]) -> str:
    if not ranges:
        return f"There is nothing to restore. The property {HISTORY_PROPERTY} keeps a collection's history."
    rows = []
    for one in sorted(ranges, key=lambda one: one["collectionName"]):
        note = f"{one['description']}; expires {one['expires']}" if one["snapshotName"] else ""
        rows.append((one["collectionName"], one["earliest"], one["latest"] if note else "now", note))
    advice = "To restore a time: elanus fork NAME NEW --as-of TIME --from STORE"
    return table(("COLLECTION", "FROM", "TO", "NOTE"), rows) + "\n" + advice
