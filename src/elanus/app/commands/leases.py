"""The implementation of `elanus leases`."""

from __future__ import annotations

import argparse
import json
from typing import Any

from elanus.app.commands.route_session import open_session
from elanus.app.commands.terminal import table, write_output


def run(args: argparse.Namespace) -> None:
    """Run `elanus leases`."""
    body = {"collectionName": args.collection}
    with open_session(args) as session:
        if args.end is None:
            reply = session.post("/elanus/leases/list", body)
        else:
            reply = session.post("/elanus/leases/end", {**body, "leaseId": args.end})
    write_output((json.dumps(reply, indent=2) if args.json else _format(reply["leases"])) + "\n")


def _format(leases: list[dict[str, Any]]) -> str:
    if not leases:
        return "No reader holds a lease."
    rows = [
        (lease["id"], lease["asOf"], f"{lease['expiresInS']:,.0f} s", "yes" if lease["holdsSpace"] else "no")
        for lease in leases
    ]
    return table(("ID", "AS OF", "ENDS IN", "HOLDS SPACE"), rows)
