"""The implementation of `elanus fork`: takes a snapshot, restores it under another name, and drops it."""

from __future__ import annotations

import argparse
import secrets
import sys
import time
from typing import Any, Final

from pymilvus import MilvusException

from elanus.app.commands.explain import connected
from elanus.base.errors import ElanusError
from elanus.base.runtime.backoff import Backoff
from elanus.model.snapshots import SnapshotRestoreState

POLL_S: Final = 0.02
POLL_S_MAX: Final = 1.0


def run(args: argparse.Namespace) -> None:
    """Run `elanus fork`. It uses the REST routes, since pymilvus 2.6 has no calls for snapshots."""
    name = f"fork_{secrets.token_hex(8)}"
    snapshot = {"collectionName": args.collection, "snapshotName": name}
    with connected(args) as client:

        def post(route: str, body: dict[str, Any]) -> Any:
            return client._post(f"/v2/vectordb/{route}", body)

        post("snapshots/create", snapshot | {"description": f"temporary, for the fork {args.target}"})
        try:
            names = {"snapshotName": name, "sourceCollectionName": args.collection, "targetCollectionName": args.target}
            job_id = post("snapshots/restore", names | {"targetDbName": args.database})["jobId"]
            pauses = Backoff(None, POLL_S, POLL_S_MAX)
            while (job := post("jobs/snapshot/describe", {"jobId": job_id}))["state"] == SnapshotRestoreState.EXECUTING:
                time.sleep(pauses.next_s())
        finally:
            try:
                post("snapshots/drop", snapshot)
            except MilvusException as error:
                sys.stderr.write(f"Drop the snapshot {name} of {args.collection} later: {error.message}\n")
    if job["state"] == SnapshotRestoreState.FAILED:
        raise ElanusError(f"the fork failed: {job['reason']}")
    sys.stdout.write(f"{args.target} is a fork of {args.collection}.\n")
