"""Checks that a server stays within a small memory budget, and recovers within a smaller one. Exits with 1 if not.

    python -m tests.endurance.small_memory --gigabytes 5 --collections 1 10 1000

For each collection count, the rows go into a server with `--memory 600M`. It is killed at a random point of the load
and restarted with `--memory 400M`, where every acknowledged row must be present. Back on 600M the rest is loaded,
indexed, searched and read back; then it is killed again and searched on 400M. `RssAnon` is sampled every 20 ms.
"""

from __future__ import annotations

import argparse
import logging
import random
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from pymilvus import DataType, MilvusClient

import elanus
from elanus.base.limits import MIB
from elanus.base.process.memory_usage import anonymous_bytes
from tests.support.servers import LocalServer

DIMENSION: Final = 512
BATCH_ROWS: Final = 500
WAIT_S_MAX: Final = 3600.0


def vectors_of(batch: int) -> npt.NDArray[np.float32]:
    return np.random.default_rng(batch).random((BATCH_ROWS, DIMENSION), np.float32)


class Drill:
    """One store. Batch n has the keys from n * BATCH_ROWS on, and goes to collection n modulo their count."""

    def __init__(self, directory: Path, batch_count: int, collection_count: int, index_type: str) -> None:
        self.exceeded = False
        self._directory = directory
        self._batch_count = batch_count
        self._names = [f"c{number}" for number in range(min(collection_count, batch_count))]
        self._index_type = index_type

    def run(self, killed_at: int, budget_mib: int, recovery_mib: int) -> None:
        with self._server("load", budget_mib) as client:
            self._create(client)
            self._insert(client, range(killed_at))
        with self._server("recover", recovery_mib) as client:
            self._check_counts(client, killed_at)
        with self._server("load, index, search, read", budget_mib) as client:
            self._insert(client, range(killed_at, self._batch_count))
            self._wait_indexed(client)
            self._search(client)
            self._read_back(client)
        with self._server("recover, search", recovery_mib) as client:
            self._check_counts(client, self._batch_count)
            self._search(client)

    @contextmanager
    def _server(self, phase: str, budget_mib: int) -> Iterator[MilvusClient]:
        """Run a phase on a server that is watched from its start and killed at the end."""
        server, peak_bytes = LocalServer(self._directory, "--memory", f"{budget_mib}M", spawn=True), 0

        def watch() -> None:
            nonlocal peak_bytes
            while server.is_alive:
                peak_bytes = max(peak_bytes, anonymous_bytes(server.process.pid))
                time.sleep(0.02)

        threading.Thread(target=watch, daemon=True).start()
        try:
            with closing(MilvusClient(server.wait_ready().uri, dedicated=True)) as client:
                yield client
        finally:
            server.kill()
            self.exceeded |= peak_bytes > budget_mib * MIB
            seconds = time.monotonic() - server.started_s
            line = f"{len(self._names)} collections, {phase}: {peak_bytes // MIB} of {budget_mib} MiB, {seconds:.0f} s"
            sys.stdout.write(line + "\n")
            sys.stdout.flush()

    def _name(self, batch: int) -> str:
        return self._names[batch % len(self._names)]

    def _create(self, client: MilvusClient) -> None:
        schema = MilvusClient.create_schema().add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION)
        indexes = MilvusClient.prepare_index_params()
        indexes.add_index("vector", index_type=self._index_type, metric_type="L2")
        for name in self._names:
            client.create_collection(name, schema=schema, consistency_level="Strong")
            client.create_index(name, indexes, sync=False)
            client.load_collection(name, _async=True)

    def _insert(self, client: MilvusClient, batches: range) -> None:
        for batch in batches:
            vectors = pa.FixedSizeListArray.from_arrays(vectors_of(batch).ravel(), DIMENSION)
            keys = np.arange(batch * BATCH_ROWS, (batch + 1) * BATCH_ROWS)
            elanus.write(client, self._name(batch), pa.table({"id": keys, "vector": vectors}))

    def _check_counts(self, client: MilvusClient, batch_count: int) -> None:
        for number, name in enumerate(self._names):
            (found,) = client.query(name, "", output_fields=["count(*)"])
            assert found["count(*)"] == BATCH_ROWS * len(range(number, batch_count, len(self._names))), name

    def _wait_indexed(self, client: MilvusClient) -> None:
        deadline_s = time.monotonic() + WAIT_S_MAX
        client._get_connection().flush(self._names)
        for name in self._names:
            while client.describe_index(name, "vector")["pending_index_rows"]:
                assert time.monotonic() < deadline_s, f"{name} is not indexed"
                time.sleep(1)

    def _search(self, client: MilvusClient) -> None:
        for batch in range(0, self._batch_count, max(1, self._batch_count // 50)):
            (hits,) = client.search(self._name(batch), [vectors_of(batch)[0].tolist()], limit=10)
            assert hits[0]["id"] == batch * BATCH_ROWS

    def _read_back(self, client: MilvusClient) -> None:
        for batch in range(self._batch_count):
            keys = f"{batch * BATCH_ROWS} <= id < {(batch + 1) * BATCH_ROWS}"
            table = elanus.read(client, self._name(batch), filter=keys).read_all().sort_by("id")
            found = table["vector"].combine_chunks().flatten().to_numpy()
            assert np.array_equal(found, vectors_of(batch).ravel()), batch


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", type=float, default=5.0)
    parser.add_argument("--collections", type=int, nargs="+", default=[1, 10, 1000])
    parser.add_argument("--index", default="IVF_SQ8")
    parser.add_argument("--memory", type=int, default=600, help="budget in MiB")
    parser.add_argument("--recovery-memory", type=int, default=400, help="budget in MiB after a kill")
    parser.add_argument("--seed", type=int, default=0, help="chooses when the server is killed")
    provided = parser.parse_args()
    logging.getLogger("pymilvus").setLevel(logging.CRITICAL)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the server is killed too
    batch_count, rng = (
        max(2, int(provided.gigabytes * 1e9) // (4 * DIMENSION * BATCH_ROWS)),
        random.Random(provided.seed),
    )
    exceeded = False
    for collection_count in provided.collections:
        with tempfile.TemporaryDirectory() as directory:
            drill = Drill(Path(directory), batch_count, collection_count, provided.index)
            drill.run(rng.randrange(1, batch_count), provided.memory, provided.recovery_memory)
            exceeded |= drill.exceeded
    return exceeded


if __name__ == "__main__":
    sys.exit(main())
