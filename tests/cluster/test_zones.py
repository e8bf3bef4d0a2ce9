"""Eighteen processes in three zones, 2 ms apart. One zone is cut off and returns, and the history is linearizable.

etcd and the object store lie outside the zones. Each zone has clients of its own, which keep calling its proxy while it
is cut off.
"""

from __future__ import annotations

import itertools
import json
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import pytest
from pymilvus import MilvusClient

from elanus.nodes.streaming.delegator import BOUNDED_STALENESS_S
from elanus.testing.sim.linearizability import ClientHistory, Read, Write, check
from tests.cluster.clusters import CLIENT_PORT, Cluster, real_cluster
from tests.cluster.hosts import enter_namespace, need_hosts
from tests.cluster.zones import Zone
from tests.support.services import BUCKET, start_minio
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.soak, pytest.mark.alone]

ZONES = "abc"
ROLES = ("coordinator", "streaming", "query", "query", "data", "proxy")
LEASE_S = 5.0
KEYS = 12
CLIENTS_PER_ZONE = 2
CALL_S_MAX = 8.0
PAUSE_S = 0.05
PROGRESS_CALLS = 40
PROGRESS_S_MAX = 120.0


class Clients:
    """Upserts and reads a few keys over REST from within each zone, and records the history."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.history = ClientHistory()
        self.succeeded: Counter[tuple[str, str]] = Counter()
        """By zone, and "write" or a read's level."""
        self.stop = threading.Event()
        self._lock = threading.Lock()
        self._values = itertools.count(1)

    def run(self, zone: str, seed: int) -> None:
        """Make calls until stopped, on a thread that joins the network namespace of the zone's proxy."""
        host = next(one.name for one in self._cluster.of("proxy") if zone_of(one.name) == zone)
        enter_namespace(self._cluster.hosts.space(host))
        rng, address = random.Random(seed), self._cluster.hosts.address(host)
        while not self.stop.wait(PAUSE_S):
            kind, key = rng.choice(("write", "write", "Strong", "Strong", "Bounded")), rng.randrange(KEYS)
            has_succeeded = self._write(zone, address, key) if kind == "write" else self._read(zone, address, key, kind)
            with self._lock:
                self.succeeded[zone, kind] += has_succeeded

    def _write(self, zone: str, address: str, key: int) -> bool:
        with self._lock:
            write = Write(zone, key, next(self._values), self.history.tick())
            self.history.wrote(write)
        if post(address, "upsert", data=[{"id": key, "vector": [1, key], "value": write.value}]) is None:
            return False  # The outcome stays unknown.
        with self._lock:
            write.ended, write.ended_s = self.history.tick(), time.monotonic()
        return True

    def _read(self, zone: str, address: str, key: int, level: str) -> bool:
        with self._lock:
            begun, begun_s = self.history.tick(), time.monotonic()
        rows = post(address, "get", id=[key], outputFields=["value"], consistencyLevel=level)
        if rows is not None:
            value = rows[0]["value"] if rows else None
            with self._lock:
                self.history.read(Read(zone, key, value, begun, self.history.tick(), begun_s, level.upper()))
        return rows is not None

    def wait_progress(self, zones: str) -> None:
        """Wait until every kind of call has succeeded many more times in each of these zones."""
        before = self.succeeded.copy()
        awaited = list(itertools.product(zones, ("write", "Strong", "Bounded")))

        def has_progressed() -> bool:
            return all(self.succeeded[kind] >= before[kind] + PROGRESS_CALLS for kind in awaited)

        wait_until(has_progressed, lambda: f"more than {self.succeeded - before}", within_s=PROGRESS_S_MAX)


def post(address: str, route: str, **body: Any) -> Any:
    """Return the response's data, or None if the call fails."""
    with closing(HTTPConnection(address, CLIENT_PORT, timeout=CALL_S_MAX)) as connection:
        try:
            connection.request("POST", f"/v2/vectordb/entities/{route}", json.dumps({"collectionName": "c", **body}))
            response = json.load(connection.getresponse())
        except OSError, HTTPException:
            return None
    return None if response["code"] else response["data"]


def zone_of(host: str) -> str:
    return host.partition("-")[2][0]


def test_zone_is_cut_off_and_returns(tmp_path: Path) -> None:
    need_hosts()
    with ExitStack() as stack:
        zones: dict[str, Zone] = {}

        def add_processes(cluster: Cluster) -> None:
            cluster.lease_s = LEASE_S
            for name in ZONES:
                zones[name] = stack.enter_context(closing(Zone(cluster.hosts.bridge + name, cluster.hosts.bridge)))
                for number, role in enumerate(ROLES):
                    cluster.add(f"{role}-{name}{number}", zones[name].name, **{"cluster.labels": f"zone={name}"})

        cluster = stack.enter_context(real_cluster(tmp_path, start_minio, BUCKET, add_processes))
        with closing(MilvusClient(cluster.uri)) as admin:
            admin.create_collection("c", dimension=2, num_shards=3, properties={"collection.replica.number": 3})
        clients, threads = Clients(cluster), stack.enter_context(ThreadPoolExecutor(CLIENTS_PER_ZONE * len(ZONES)))
        stack.callback(clients.stop.set)
        running = [threads.submit(clients.run, zone, seed) for seed, zone in enumerate(CLIENTS_PER_ZONE * ZONES)]
        clients.wait_progress(ZONES)

        lost = zone_of(cluster.active_coordinator().name)
        assert lost in {zone_of(one.name) for one in cluster.owners().values()}
        zones[lost].cut()
        time.sleep(CALL_S_MAX)  # The calls in flight end.
        before = clients.succeeded.copy()
        clients.wait_progress(ZONES.replace(lost, ""))
        assert all(clients.succeeded[lost, kind] == before[lost, kind] for kind in ("write", "Strong"))

        zones[lost].mend()
        cluster.revive()  # A node exits once it has lost its lease.
        time.sleep(2 * LEASE_S)
        cluster.revive()
        clients.wait_progress(ZONES)
        clients.stop.set()
        for one in running:
            one.result()
        check(clients.history, BOUNDED_STALENESS_S)
        assert not (faults := cluster.faults()), "\n".join(faults[:20])
        print(f"\nzone {lost} was cut off; calls that succeeded: {dict(clients.succeeded)}")
