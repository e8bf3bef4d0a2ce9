"""The implementation of `elanus jobs`."""

from __future__ import annotations

import argparse
import json
from typing import Any

from elanus.app.commands.route_session import open_session
from elanus.app.commands.terminal import escape_controls, table, write_output


def run(args: argparse.Namespace) -> None:
    """Run `elanus jobs`."""
    with open_session(args) as session:
        if args.cancel is None:
            reply = session.post("/elanus/jobs/list", {})
        else:
            reply = session.post("/elanus/jobs/cancel", {"jobId": args.cancel})
    if args.database:
        reply["jobs"] = [job for job in reply["jobs"] if job["database"] == args.database]
    write_output((json.dumps(reply, indent=2) if args.json else _format(reply["jobs"])) + "\n")


def _format(jobs: list[dict[str, Any]]) -> str:
    if not jobs:
        return "No job is running, and none has ended lately."
    rows = [
        (
            job["id"],
            job["kind"],
            f"{job['database']}.{job['collection']}",
            job["state"],
            f"{int(100 * job['progress'])} %",
            escape_controls(job["error"] or job["detail"]),
        )
        for job in jobs
    ]
    return table(("ID", "KIND", "COLLECTION", "STATE", "PROGRESS", ""), rows)
