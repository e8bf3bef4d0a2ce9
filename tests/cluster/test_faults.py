"""Process, service and network faults in a real cluster, under a workload that checks every result.

No acknowledged write is lost, duplicated or resurrected, no Strong read is stale, and the cluster recovers by itself.
The longest client outage of each fault is printed at the end.

Each fault is one test. They run in order on one cluster, so later tests see the data that earlier ones left.
"""

from __future__ import annotations

import os
import random
import signal
import time
import urllib.request
from collections.abc import Callable, Iterator

import numpy as np
import pytest
from pymilvus import MilvusClient

from tests.cluster.clusters import LEASE_S, Cluster, RoleProcess, real_cluster, start_store, stop_for
from tests.cluster.hosts import need_hosts
from tests.cluster.logs import see_late_write
from tests.cluster.workload import KINDS, Load
from tests.support.services import BUCKET
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.alone]

SEED = int(os.environ.get("TEST_SEED", "20261125"))
BEFORE_S = 1.5
AFTER_S = 2.0
WELL_S_MAX = 60.0
OUTAGE_S = 3 * LEASE_S
MOVED_S_MAX = 30.0
LARGE_ROWS, LARGE_DIM = 1000, 768
on_brokers = pytest.mark.broker("TEST_LOG")

Inject = Callable[[Cluster], None]


class Trial:
    """One cluster with its workload, and the outage that each fault caused."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.load = Load(cluster.uri, SEED)
        self.load.create()
        self.dice = random.Random(SEED)
        self.costs: list[str] = []

    def round(self, name: str, inject: Inject, **goals: float) -> dict[str, float]:
        """Inject a fault under load, wait for recovery and check all data.

        Return each probe's longest outage, which is printed next to its goal in seconds, if any.
        """
        self.load.start()
        try:
            self.load.wait_well(WELL_S_MAX)
            time.sleep(BEFORE_S)
            since_s = time.monotonic()
            inject(self.cluster)
            self.load.wait_well(WELL_S_MAX)
            time.sleep(AFTER_S)
            outages = {probe.what: probe.outage_s(since_s) for probe in self.load.probes}
            self.cluster.revive()
            self.load.wait_well(WELL_S_MAX)
        finally:
            self.load.stop()
        rows = self.load.check()
        shown = "  ".join(f"{what} {seconds:5.2f} s" for what, seconds in outages.items())
        for what, goal_s in goals.items():
            shown += f"  (goal {what} {goal_s:g} s: {'met' if outages[what] <= goal_s else 'missed'})"
        self.costs.append(f"{name:44} {shown}   {rows} rows")
        print("\n" + self.costs[-1])
        faults = self.cluster.faults()
        assert not faults, "\n".join(faults[:20])
        return outages


@pytest.fixture(scope="module")
def trial(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Trial]:
    need_hosts()
    with real_cluster(tmp_path_factory.mktemp("cluster"), start_store, BUCKET) as cluster:
        made = Trial(cluster)
        yield made
        print("\nlongest time without a success, by fault:\n  " + "\n  ".join(made.costs))
        print(" ", made.load.summary())


# --- processes that die ---------------------------------------------------------------------------------------------
def owner(cluster: Cluster) -> RoleProcess:
    """Return the owner of any channel."""
    return next(iter(cluster.owners().values()))


def test_baseline_without_faults(trial: Trial) -> None:
    outages = trial.round("nothing", lambda cluster: None)
    assert max(outages.values()) < 5.0, outages


def test_owner_is_killed(trial: Trial) -> None:
    outages = trial.round("owner killed", lambda cluster: owner(cluster).kill(), write=LEASE_S + 3.0)
    assert outages["write"] < LEASE_S + 6.0, outages


def test_query_node_is_killed(trial: Trial) -> None:
    trial.round("query node killed", lambda cluster: cluster.of("query")[0].kill())


@pytest.mark.soak
def test_query_node_is_killed_with_two_replicas(trial: Trial) -> None:
    """No search fails twice in a row."""
    client = MilvusClient(trial.cluster.uri, timeout=60)
    for kind in KINDS:
        client.release_collection(kind.name)
        client.load_collection(kind.name, replica_number=2)
    reads = trial.load.probes[1:]
    trial.cluster.revive()
    before = [probe.failed_twice for probe in reads]
    outages = trial.round("query node killed, two replicas", lambda cluster: cluster.of("query")[1].kill())
    after = [probe.failed_twice for probe in reads]
    trial.costs[-1] += f"  {sum(after) - sum(before)} reads failed twice"
    for kind in KINDS:
        client.release_collection(kind.name)
        client.load_collection(kind.name)
    client.close()
    assert after == before, outages


def test_every_process_serves_health_and_metrics(trial: Trial) -> None:
    """/livez, /healthz and /metrics answer on every process."""
    for process in trial.cluster.processes.values():
        base = f"http://{trial.cluster.hosts.address(process.name)}:9091"
        for path, word in (("livez", b"OK"), ("healthz", b"OK"), ("metrics", b"elanus_resident_bytes")):
            with urllib.request.urlopen(f"{base}/{path}", timeout=10) as response:
                assert word in response.read(), f"{process.name} /{path}"


def test_active_coordinator_is_killed(trial: Trial) -> None:
    outages = trial.round("active coordinator killed", lambda cluster: cluster.active_coordinator().kill())
    assert outages["read"] < 3.0, outages
    assert outages["search"] < 3.0, outages


@pytest.mark.soak
def test_both_coordinators_are_killed(trial: Trial) -> None:
    """Reads continue at every consistency level without a coordinator."""

    def inject(cluster: Cluster) -> None:
        for process in cluster.of("coordinator"):
            process.kill()
        time.sleep(OUTAGE_S)
        cluster.revive()

    outages = trial.round("both coordinators killed for a while", inject)
    assert outages["read"] < 3.0, outages
    assert outages["search"] < 3.0, outages


def test_data_node_is_killed(trial: Trial) -> None:
    trial.round("data node killed", lambda cluster: cluster.of("data")[0].kill())


def test_proxy_is_killed(trial: Trial) -> None:
    trial.round("proxy killed", lambda cluster: cluster.of("proxy")[0].kill())


@pytest.mark.soak
def test_processes_are_killed_at_random(trial: Trial) -> None:
    def inject(cluster: Cluster) -> None:
        for _ in range(6):
            trial.dice.choice(list(cluster.processes.values())).kill()
            time.sleep(trial.dice.uniform(0.2, 2.0))
            cluster.revive()

    trial.round("six killed at random", inject)


# --- graceful shutdown ---
@pytest.mark.parametrize("role", ["proxy", "query", "streaming", "coordinator"])
@pytest.mark.sampled(1)
def test_process_leaves_and_comes_back(trial: Trial, role: str) -> None:
    """On SIGTERM, a process hands over its work."""

    def inject(cluster: Cluster) -> None:
        process = cluster.active_coordinator() if role == "coordinator" else cluster.of(role)[0]
        assert process.stop() == 0, process.said()[-2000:]

    trial.round(f"{role} leaves (SIGTERM)", inject)


# --- zombies --------------------------------------------------------------------------------------------------------
def test_paused_owner_resumes_after_failover(trial: Trial) -> None:
    def inject(cluster: Cluster) -> None:
        stop_for(owner(cluster), LEASE_S + 5.0)

    trial.round("owner stopped until its successor serves", inject, write=LEASE_S + 3.0)


@pytest.mark.soak
def test_paused_coordinator_resumes_after_failover(trial: Trial) -> None:
    trial.round("coordinator stopped", lambda cluster: stop_for(cluster.active_coordinator(), LEASE_S + 3.0))


@pytest.mark.soak
def test_paused_query_node_resumes(trial: Trial) -> None:
    trial.round("query node stopped", lambda cluster: stop_for(cluster.of("query")[0], LEASE_S + 3.0))


# --- services -------------------------------------------------------------------------------------------------------
@pytest.mark.soak
def test_etcd_is_paused(trial: Trial) -> None:
    def inject(cluster: Cluster) -> None:
        cluster.etcd.pause()
        time.sleep(OUTAGE_S)
        cluster.etcd.resume()

    trial.round("etcd stopped for three leases", inject)


def test_etcd_is_killed(trial: Trial) -> None:
    def inject(cluster: Cluster) -> None:
        cluster.etcd.process.send_signal(signal.SIGTERM)
        cluster.etcd.process.wait()
        time.sleep(OUTAGE_S)
        cluster.etcd.start_again()

    trial.round("etcd down for three leases", inject)


@pytest.mark.soak
def test_object_store_is_paused(trial: Trial) -> None:
    def inject(cluster: Cluster) -> None:
        cluster.store.pause()
        time.sleep(OUTAGE_S)
        cluster.store.resume()

    trial.round("object store stopped for three leases", inject)


# --- WAL brokers ---
@on_brokers
def test_late_writes_of_fenced_owner_are_ignored(trial: Trial) -> None:
    """Writes sent before the pause arrive after the successor has opened the WAL, and no reader accepts them."""

    def inject(cluster: Cluster) -> None:
        victim, pchannels = owner(cluster), list(cluster.owners())
        for address in cluster.log.addresses:
            cluster.hosts.cut(victim.name, address)
        time.sleep(0.5)
        victim.signal(signal.SIGSTOP)
        time.sleep(LEASE_S + 3.0)

        def wake() -> None:
            cluster.hosts.mend(victim.name)
            victim.signal(signal.SIGCONT)

        see_late_write(cluster.log, pchannels, wake)

    trial.round("owner frozen, its writes come late", inject)


@on_brokers
def test_brokers_are_killed_during_writes(trial: Trial) -> None:
    trial.round("brokers killed", lambda cluster: cluster.log.restart())


@on_brokers
def test_brokers_are_paused(trial: Trial) -> None:
    trial.round("brokers stopped for three leases", lambda cluster: cluster.log.stop_for(OUTAGE_S))


@on_brokers
def test_topics_move_to_other_brokers(trial: Trial) -> None:
    trial.round("topics served by other brokers", lambda cluster: cluster.log.move_leaders())


@pytest.mark.soak
@on_brokers
def test_large_insert_survives_owner_crash(trial: Trial) -> None:
    """The insert exceeds the broker's message size, so the WAL stores it in chunks."""
    client = MilvusClient(trial.cluster.uri, timeout=60)
    client.create_collection("large", LARGE_DIM, consistency_level="Strong")
    vectors = np.random.default_rng(SEED).random((LARGE_ROWS, LARGE_DIM), np.float32)
    client.insert("large", [{"id": key, "vector": vector} for key, vector in enumerate(vectors)])
    for process in trial.cluster.of("streaming"):
        process.kill()
    trial.cluster.revive()
    found = client.query("large", "id >= 0", output_fields=["vector"], limit=LARGE_ROWS)
    assert np.array_equal([row["vector"] for row in sorted(found, key=lambda row: row["id"])], vectors)
    client.drop_collection("large")
    client.close()


# --- network partitions ---
def cut_for(cluster: Cluster, name: str, others: list[str], seconds: float = OUTAGE_S) -> None:
    """Cut a host off from others for a while."""
    for other in others:
        cluster.hosts.cut(name, other)
    time.sleep(seconds)
    cluster.hosts.mend(name)


@pytest.mark.soak
def test_proxy_is_cut_from_streaming(trial: Trial) -> None:
    trial.round("proxy 1 cut from streaming 1", lambda cluster: cut_for(cluster, "proxy-1", ["streaming-1"]))


def test_owner_is_cut_from_etcd(trial: Trial) -> None:
    def inject(cluster: Cluster) -> None:
        cut_for(cluster, owner(cluster).name, [cluster.addresses["etcd"]])

    trial.round("owner cut from etcd", inject)


@pytest.mark.soak
def test_query_node_is_cut_from_the_store(trial: Trial) -> None:
    trial.round("query 1 cut from the store", lambda c: cut_for(c, "query-1", [c.addresses["store"]]))


@pytest.mark.soak
def test_owner_is_cut_from_the_store(trial: Trial) -> None:
    trial.round("owner cut from the store", lambda c: cut_for(c, owner(c).name, [c.addresses["store"]]))


@pytest.mark.soak
def test_channel_moves_from_an_owner_cut_from_the_coordinator_only(trial: Trial) -> None:
    """The old owner keeps its lease and serves reads, but must not serve a stale Strong read."""

    def inject(cluster: Cluster) -> None:
        victim = owner(cluster)
        for other in cluster.of("coordinator"):
            cluster.hosts.cut(victim.name, other.name)
        wait_until(
            lambda: victim not in cluster.owners().values(), "its channels to move", within_s=MOVED_S_MAX, pause_s=0.5
        )
        time.sleep(LEASE_S)
        cluster.hosts.mend(victim.name)

    trial.round("owner cut from the coordinators only", inject)


# --- caches ---------------------------------------------------------------------------------------------------------
def test_every_worker_loses_its_cache_directory(trial: Trial) -> None:
    """Each worker in turn is killed and restarts with an empty cache directory."""

    def inject(cluster: Cluster) -> None:
        for role in ("streaming", "query", "data"):
            process = cluster.of(role)[0]
            process.kill()
            cache = cluster.folder / "cache" / process.name
            if cache.exists():  # Moved, not deleted: a kernel's compiler may still be writing there.
                cache.rename(cache.with_name(f"lost {process.name} {time.monotonic_ns()}"))
                cache.mkdir()
            cluster.revive()
            time.sleep(1.0)

    trial.round("workers killed and their folders wiped", inject)
