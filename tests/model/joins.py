"""The operation of a run with joins: it fills segments, and runs other operations while their join is held."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from elanus.base.thresholds import Thresholds
from tests.model import operations as ops
from tests.model.config import Config
from tests.model.reads import check_reads
from tests.model.session import Session
from tests.support.waiting import wait_until

FULL_ROWS = 1050
"""They get a graph, and take over half of `SEGMENT_BYTES_MAX`."""
SEGMENT_BYTES_MAX = 1 << 16
TOLERATED = (ops.delete_keys, ops.upsert, ops.flush, ops.snapshot, ops.back_up)
ENDING = (ops.erase, ops.compact, ops.toggle_index, ops.kill_during_writes)


def with_joins(config: Config) -> Config:
    """Return the configuration with segments of a thousand rows, which are joined at once."""
    sizes = dict.fromkeys(("segment.segment_bytes_max", "segment.flush_bytes_max"), str(SEGMENT_BYTES_MAX))
    return replace(
        config,
        has_joins=True,
        deployment="standalone",
        index_type="AUTOINDEX",
        row_count=200,
        shard_count=1,
        has_partition_key=False,
        has_ttl_field=False,
        has_function=False,
        settings={"compaction.joins": "true", **sizes},
        thresholds=Thresholds(join_time_scale=0.001),
    )


def join(session: Session, during: Sequence[ops.Operation] = ()) -> str:
    """Run these operations, or random ones, during a join. Return the state in which it has ended, if it is known."""
    rng, deployment = session.rng, session.deployment
    during = during or (*rng.sample(TOLERATED, 3), *rng.sample(ENDING, rng.randint(0, 1)))
    ops.load(session)
    deployment.join_gate.touch()
    for _ in range(5):
        ops.insert(session, FULL_ROWS, "_default")
        ops.flush(session)
    check_reads(session)
    wait_until(lambda: any(job["detail"].endswith("indexing") for job in _list_joins(session)))
    job_id = _list_joins(session)[0]["id"]
    for operation in during:
        print(f"during a join: {operation.__name__}", flush=True)
        session.mark_time()
        operation(session)
        check_reads(session)
    deployment.join_gate.unlink()

    def read_state() -> str:
        return next((job["state"] for job in _list_joins(session) if job["id"] == job_id), "")

    wait_until(lambda: read_state() != "running")
    return read_state()


def _list_joins(session: Session) -> list[dict[str, Any]]:
    return [job for job in session.deployment.post("/elanus/jobs/list")["jobs"] if job["kind"] == "join"]
