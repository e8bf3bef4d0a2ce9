"""The soak's server as a real process, driven by pymilvus. Timers and WAL files are scaled down with the rounds."""

from __future__ import annotations

import json
import os
import time
import urllib.request
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil
from pymilvus import DataType, MilvusClient

from elanus.base.process.memory_usage import anonymous_bytes
from tests.endurance.soak.workload import DIMENSION, TICKS, Row, Sample, vector_at
from tests.support.servers import LocalServer

SEARCHES_TIMED: Final = 20
_DIRECT: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class RealServer:
    """A `workload.Server` whose rounds last `round_s` seconds. Its calls block: nothing else runs on their loop."""

    def __init__(self, directory: Path, round_s: float) -> None:
        self._directory = directory
        self._tick_s = round_s / TICKS
        self._ticked_s = time.monotonic()
        settings = {
            "segment.flush_idle_s": round_s,
            "compaction.retention_ms": int(100 * round_s),
            "log.age_s_max": max(1.0, round_s),
            "log.file_bytes_max": 65536,
            "log.obsolete_bytes_max": 65536,
        }
        self._flags = [word for name, value in settings.items() for word in ("--set", f"{name}={value}")]
        self._start()

    def _start(self) -> None:
        self._server = LocalServer(self._directory, *self._flags).wait_ready()
        self._client = MilvusClient(self._server.uri, dedicated=True)

    def close(self) -> None:
        self._client.close()
        output = self._server.errors()
        self._server.kill()
        assert "task.failed" not in output and "work.failed" not in output, output

    def _post(self, path: str, **body: str) -> None:
        request = urllib.request.Request(f"{self._server.uri}/v2/vectordb/{path}", json.dumps(body).encode())
        request.add_header("Content-Type", "application/json")
        with _DIRECT.open(request, timeout=60) as response:
            reply = json.load(response)
        assert reply["code"] == 0, reply

    async def create(self, name: str) -> None:
        schema = MilvusClient.create_schema().add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION).add_field("value", DataType.INT64)
        indexes = MilvusClient.prepare_index_params()
        indexes.add_index("vector", index_type="FLAT", metric_type="L2")
        self._client.create_collection(name, schema=schema, consistency_level="Strong")
        self._client.create_index(name, indexes, sync=False)
        self._client.load_collection(name, _async=True)

    async def drop(self, name: str) -> None:
        self._client.drop_collection(name)

    async def upsert(self, name: str, rows: Sequence[Row]) -> None:
        self._client.upsert(name, list(rows))

    async def delete(self, name: str, filter_: str) -> None:
        self._client.delete(name, filter=filter_)

    async def nearest(self, name: str, vector: Sequence[float], count: int) -> list[int]:
        return [hit["id"] for hit in self._client.search(name, [list(vector)], limit=count)[0]]

    async def values(self, name: str) -> dict[int, int]:
        found = self._client.query(name, "id >= 0", output_fields=["value"])
        assert len(found) == len({row["id"] for row in found})
        return {row["id"]: row["value"] for row in found}

    async def set_extra_field(self, name: str, *, present: bool) -> None:
        if present:
            self._client.add_collection_field(name, "extra", DataType.INT64, nullable=True)
        else:
            self._post("collections/fields/drop", collectionName=name, fieldName="extra")

    async def set_snapshot(self, name: str, *, present: bool) -> None:
        self._post("snapshots/create" if present else "snapshots/drop", collectionName=name, snapshotName="hourly")

    async def crash(self) -> None:
        self.close()
        self._start()

    async def tick(self) -> None:
        self._ticked_s = max(self._ticked_s + self._tick_s, time.monotonic() - TICKS * self._tick_s)
        time.sleep(max(0.0, self._ticked_s - time.monotonic()))  # noqa: ASYNC251

    async def sample(self) -> Sample:
        process = psutil.Process(self._server.process.pid)
        began = sum(process.cpu_times()[:2])
        for _ in range(SEARCHES_TIMED):
            await self.nearest("memory", vector_at(0.25), 3)
        return {
            "search CPU ms": (sum(process.cpu_times()[:2]) - began) * 1000 / SEARCHES_TIMED,
            "memory bytes": anonymous_bytes(process.pid),
            "WAL bytes": _size(self._directory / "wal"),
            "disk bytes": _size(self._directory / "objects"),
            "descriptors": process.num_fds(),
            "threads": process.num_threads(),
        }


def _size(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_size
    return total
