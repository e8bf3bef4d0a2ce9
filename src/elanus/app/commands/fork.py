"""The implementation of `elanus fork`: restores a temporary snapshot, or an earlier time, under another name."""

from __future__ import annotations

import argparse
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Final

from elanus.app.commands.route_session import open_session
from elanus.app.commands.terminal import write_error, write_output
from elanus.base.errors import ElanusError
from elanus.base.runtime.backoff import Backoff
from elanus.model.history import TIME_PREFIX, format_time, parse_time
from elanus.model.types import SnapshotRestoreState

POLL_S: Final = 0.02
POLL_S_MAX: Final = 1.0


def run(args: argparse.Namespace) -> None:
    """Run `elanus fork`."""
    with open_session(args) as session:

        def post(route: str, body: dict[str, Any]) -> Any:
            return session.post(f"/v2/vectordb/{route}", body)

        time_text = "" if args.as_of is None else format_time(parse_time(args.as_of.isoformat()))
        with nullcontext(TIME_PREFIX + time_text) if time_text else _temporary_snapshot(post, args) as name:
            names = {"snapshotName": name, "sourceCollectionName": args.collection, "targetCollectionName": args.target}
            job_id = post("snapshots/restore", names | {"targetDbName": args.database})["jobId"]
            pauses = Backoff(None, POLL_S, POLL_S_MAX)
            while (job := post("jobs/snapshot/describe", {"jobId": job_id}))["state"] == SnapshotRestoreState.EXECUTING:
                time.sleep(pauses.next_s())
    if job["state"] == SnapshotRestoreState.FAILED:
        raise ElanusError(f"the fork failed: {job['reason']}")
    write_output(f"{args.target} is a fork of {args.collection}{time_text and f' as of {time_text}'}.\n")


@contextmanager
def _temporary_snapshot(post: Callable[[str, dict[str, Any]], Any], args: argparse.Namespace) -> Iterator[str]:
    name = f"fork_{secrets.token_hex(8)}"
    snapshot = {"collectionName": args.collection, "snapshotName": name}
    post("snapshots/create", snapshot | {"description": f"temporary, for the fork {args.target}"})
    try:
        yield name
    finally:
        try:
            post("snapshots/drop", snapshot)
        except ElanusError as error:
            write_error(f"Drop the snapshot {name} of {args.collection} later: {error.message}\n")
