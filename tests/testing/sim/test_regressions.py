"""Simulator plans that once violated a guarantee, each with a one-line cause."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from elanus.testing.sim.plan import Plan
from elanus.testing.sim.run import play

PLANS = Path(__file__).with_name("plans")

CAUSES = {
    "2-collection-not-found": "the leader evicted a collection's name before rereading its record, and the meta store "
    "was down, so the collection vanished until the next read. Later, a follower restarted while a Strong read waited "
    "on it, and the read paired the new follower's term check with the old one's applied position",
    "104-registered-under-an-expired-lease": "a registration with an unknown outcome committed after the next one "
    "and put the node's record back under a lease that was no longer renewed: the node kept running, "
    "unknown to the cluster",
    "110-partition-not-found": "a partition's record was flushed, then the owner and coordinator changed before the "
    "catalog had it: the new owner found it neither in the WAL, which its manifest covered, nor in the catalog",
    "42-duplicate-partition": "the meta store was down between two attempts at a step, and the call ended with its "
    "intent open: the client retried, the next coordinator completed both intents, and a drop removed only one of two "
    "partitions",
    "85-incomplete-ddl-intent": "an intent whose write had an unknown outcome was stored, and no coordinator "
    "completed it",
    "208-stale-catalog-of-former-leader": "a former leader that did not know of its successor answered from its "
    "stale catalog",
    "377-dropped-and-listed": "like 208, for a collection that the successor had dropped",
    "113-duplicate-partition": "like 42, with a lease expiry and a proxy crash in between",
    "105-a-load-without-query-nodes": "the cluster briefly had no query node and thus no memory, so a load was "
    "rejected as too large",
    "56-read-by-a-follower-alone": "a bug in the checker: only a follower had read a record, which was below the "
    "replay start when it was acknowledged; that follower became an owner that replays nothing, and the record counted "
    "as lost",
    "141-reopened-channel-dropped": "the last append of a closed channel was fenced after the node had reopened the "
    "channel, and the node dropped the new instance: the channel stayed unserved and the coordinator did not notice",
    "643-follower-ahead-of-owner": "a follower read a record from the WAL and exposed it before the owner got the "
    "reply to its put: a later Strong read at the owner missed it",
    "136-stale-manifest-after-replay": "an owner left after a flush that the coordinator had not seen, so the next "
    "owner was told to serve the previous manifest: it had replayed only above the new manifest, and the flushed rows "
    "were missing from its view",
    "10191-append-under-a-fenced-term": "a write waited for timestamps while the WAL was reopened under a new "
    "term, then was appended under the old, fenced term; the owner dropped the channel as lost, and the coordinator "
    "did not notice",
    "30031-lost-assignment-reply": "a channel's assignment to another node committed but the reply was "
    "lost, and the plan returned to the old owner: the coordinator saw nothing to do, although the record named the "
    "other node",
    "10897-former-owner-as-follower": "the reply to a move was lost, so the old owner was never notified; asked to "
    "follow the channel, it agreed while still acting as the owner, and its reads were rejected permanently",
    "8-late-flush-commit-reply": "a flush got its commit reply after its owner had been told to serve a later "
    "merge of its output: it replaced the newer manifest with the older one, and the owner exited",
}


def test_every_plan_has_a_cause() -> None:
    assert {path.stem for path in PLANS.glob("*.json")} == set(CAUSES)


@pytest.mark.extended
@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", CAUSES)
def test_regression_plan_passes(name: str) -> None:
    outcome = play(msgspec.json.decode((PLANS / f"{name}.json").read_bytes(), type=Plan))
    assert not outcome.failure, outcome.failure
