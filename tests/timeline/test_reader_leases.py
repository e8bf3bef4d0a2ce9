"""An iterator's lease holds back the purge while its pages keep coming, through restarts and failovers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from elanus.app.config.settings import CompactionSettings
from elanus.app.server.store_metrics import store_metrics
from elanus.base.errors import ElanusError
from elanus.meta.catalog import run
from elanus.meta.records import READER_LEASES
from elanus.meta.store import MetaStore, Transaction
from elanus.model.erasure import REWRITE_SHARE_MAX, REWRITE_SHARE_MIN
from elanus.model.errors import ReadTimeoutError
from elanus.model.history import HOLD_PARAMETER, LEASE_PARAMETER, RELEASE_PARAMETER, LeaseRequest, derive_hold_id
from elanus.model.requests import DatabaseRequest, EndLeaseRequest, InsertRequest, QueryRequest
from elanus.model.timestamp import compose
from elanus.nodes.coordinator.jobs import reader_leases
from elanus.nodes.coordinator.jobs.compaction import erasure_policy
from elanus.quotas.errors import DiskQuotaError
from elanus.quotas.rates import Quota
from elanus.testing.client import Client, rows
from elanus.testing.harness import cluster
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.test_history import C, alter
from tests.erasure.test_erasure import LEASE_LAPSE_S, erase
from tests.row_security.reference import Server
from tests.timeline.pages import Pages

SHORT = Options(retention_ms=10_000, codec=True)
ORIGINAL = dict.fromkeys(range(20), 0)


async def begin(world: World | ClusterWorld) -> tuple[Client, Pages]:
    """Return a collection whose rows have all been replaced since an iterator's first page."""
    client = Client(world)
    await client.create(shard_count=2)
    await client.insert(rows(range(20)))
    await client.flush()
    pages = Pages(client)
    await pages.next(1)
    await client.upsert(rows(range(20), 1))
    return client, pages


async def count_stored_rows(client: Client) -> int:
    leader = client.world.process.leader
    return sum(entry.row_count for shard in leader.placement.shards.values() for entry in shard.manifest.segments)


@pytest.mark.parametrize("event", ["restart", "crash", "reload"])
def test_a_lease_outlasts_the_retention_and_a_restart_and_then_the_rows_are_purged(event: str) -> None:
    async def scenario(world: World) -> None:
        client, pages = await begin(world)
        for _ in range(2):
            await world.sleep(100)
            await client.flush()
            if event == "reload":
                await client.release()
            else:
                await getattr(world, event)()
            await client.load()
            await client.compact(major=True)
            assert await pages.read_all() == ORIGINAL
        assert await count_stored_rows(client) == 40
        await world.sleep(LEASE_LAPSE_S + 2 * reader_leases.EXPIRY_CHECK_S)
        assert await count_stored_rows(client) == 20
        assert await world.meta.range(READER_LEASES) == []
        with pytest.raises(ReadTimeoutError, match="older than what is kept"):
            await pages.read_all()

    play(scenario, SHORT)


@pytest.mark.parametrize(
    ("end", "reason"),
    [
        (erase, "older than what is kept|erased"),
        (lambda client: client.proxy.truncate_collection(C), "truncated"),
        (Client.drop, "collection"),
    ],
    ids=["erasure", "truncation", "drop"],
)
def test_a_lease_ends_early(end: Callable[[Client], Awaitable[Any]], reason: str) -> None:
    async def scenario(world: World) -> None:
        client, pages = await begin(world)
        await world.sleep(60)
        assert await pages.read_all() == ORIGINAL
        await end(client)
        with pytest.raises(ElanusError, match=reason):
            await pages.read_all()
        await world.sleep(2 * reader_leases.EXPIRY_CHECK_S)
        assert await world.meta.range(READER_LEASES) == []

    play(scenario, SHORT)


def test_a_reader_that_never_stops_does_not_postpone_an_erasure_that_is_due() -> None:
    async def scenario(world: World) -> None:
        client, pages = await begin(world)
        clock = world.process.runtime.clock
        died_s = clock.monotonic_s()
        with pytest.raises(ReadTimeoutError, match="older than what is kept"):
            while await pages.read_all() == ORIGINAL:
                await world.sleep(5)
        assert REWRITE_SHARE_MIN * 400 < clock.monotonic_s() - died_s - 10 < REWRITE_SHARE_MAX * 400 + 10
        await world.sleep(died_s + 10 + 400 - clock.monotonic_s())
        assert await count_stored_rows(client) == 20

    play(scenario, Options(retention_ms=10_000, erasure_deadline_s=400))


@pytest.mark.parametrize("has_ttl", [False, True])
def test_a_due_erasure_ends_only_the_readers_that_see_the_due_rows(
    has_ttl: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        erasure_policy, "_deadline_share", lambda segment_id: 0.5
    )  # A row is due 210 s after its death.

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties={"collection.ttl.seconds": "500"} if has_ttl else {})
        await client.insert(rows([100]))
        await world.sleep(400)
        await client.insert(rows(range(20)))
        await client.flush()
        earlier, later = Pages(client), Pages(client)
        await earlier.next(1)
        # Without a TTL, the later reader gets the timestamp of the delete itself.
        await (world.sleep(101) if has_ttl else client.delete_ids([100]))
        await client.flush()
        await later.next(1)
        await world.sleep(100)
        await client.delete_ids([0])
        await client.flush()
        for _ in range(35):
            assert await later.read_all() == ORIGINAL
            with suppress(ReadTimeoutError):
                await earlier.read_all()
            await world.sleep(5)
        assert await count_stored_rows(client) == 20
        with pytest.raises(ReadTimeoutError):
            await earlier.read_all()

    play(scenario, Options(retention_ms=10_000, erasure_deadline_s=400))


async def hold(client: Client, secret: str) -> Pages:
    """Return an iterator with a hold of its own, for a day."""
    pages = Pages(client, params={HOLD_PARAMETER: derive_hold_id(secret), LEASE_PARAMETER: "86400000"})
    await pages.next(1)
    return pages


async def release(client: Client, secret: str) -> None:
    await client.proxy.query(QueryRequest(collection=client.name, params={RELEASE_PARAMETER: secret}))


async def replace_rows(client: Client) -> None:
    await client.upsert(rows(range(20), 1))
    await client.flush()
    await client.world.sleep(60)
    await client.compact(major=True)


@pytest.mark.parametrize("is_other_named", [False, True])
def test_a_lease_lasts_while_one_hold_remains(is_other_named: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(20)))
        mine = await hold(client, "mine")
        other = await hold(client, "other") if is_other_named else Pages(client)
        await other.next(1)
        assert other.timestamp == mine.timestamp
        await replace_rows(client)
        await world.restart()
        await release(client, derive_hold_id("other"))  # What a split knows gives nothing back.
        for _ in range(2):
            await release(client, "mine")
        await world.sleep(30)
        assert await other.read_all() == ORIGINAL and await count_stored_rows(client) == 40
        await (release(client, "other") if is_other_named else world.sleep(LEASE_LAPSE_S))
        await world.sleep(30)
        assert await count_stored_rows(client) == 20 and await world.meta.range(READER_LEASES) == []
        with pytest.raises(ReadTimeoutError, match="older than what is kept"):
            await mine.read_all()

    play(scenario, SHORT)


def test_holds_that_were_joined_are_renewed_and_not_given_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader_leases, "LEASES_MAX", 1)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(20)))
        await hold(client, "mine")
        other = await hold(client, "other")
        await release(client, "mine")
        await replace_rows(client)
        assert await other.read_all() == ORIGINAL
        (lease,) = await world.proxy.list_leases(C)
        assert lease.expires_in_s > 86_400

    play(scenario, SHORT)


@pytest.mark.parametrize("is_own", [True, False], ids=["collection", "database"])
def test_a_quota_and_the_status_name_the_lease_that_an_operator_then_ends(is_own: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await Client(world, "other").create()
        await client.insert(rows(range(20)))
        pages = await hold(client, "mine")
        await world.sleep(60)
        assert not (await world.proxy.status_report()).warnings
        await replace_rows(client)
        (lease,) = await world.proxy.list_leases(C)
        (warning,) = (await world.proxy.status_report()).warnings
        assert warning.kind == "lease_holds_space" and lease.id in warning.message and lease.id in warning.advice
        await world.proxy.alter_database(DatabaseRequest(database="default", properties={"database.diskQuota.mb": "0"}))
        insert = InsertRequest(collection="c" if is_own else "other")
        with pytest.raises(DiskQuotaError, match=f"lease {lease.id} .*{'--end' if is_own else 'another collection'}"):
            await world.proxy.admit(Quota.INSERT, insert)
        assert not await world.proxy.end_lease(EndLeaseRequest(collection="c", lease_id=1))
        assert await Server(world).post("/elanus/leases/end", leaseId=lease.id) == {"leases": []}
        with pytest.raises(ReadTimeoutError, match="older than what is kept"):
            await pages.read_all()
        with pytest.raises(DiskQuotaError, match=r"more resources\]$"):
            await world.proxy.admit(Quota.INSERT, insert)
        await world.sleep(30)
        assert await count_stored_rows(client) == 20

    play(scenario, Options(retention_ms=10_000))


def test_a_renewal_survives_the_late_commit_of_a_cancelled_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(20)))
        late_commits = [True]

        async def run_after_late_commit(meta: MetaStore, transaction: Transaction, guards: Any) -> int:
            if late_commits and late_commits.pop():
                await run(meta, transaction, guards)
            return await run(meta, transaction, guards)

        monkeypatch.setattr(reader_leases, "run", run_after_late_commit)
        pages = await hold(client, "mine")
        await replace_rows(client)
        assert await pages.read_all() == ORIGINAL and not late_commits

    play(scenario, SHORT)


def test_a_lease_holds_expired_rows_and_only_its_own_collection() -> None:
    async def scenario(world: World) -> None:
        client, other = Client(world), Client(world, "other")
        for collection in (client, other):
            await collection.create(properties={"collection.ttl.seconds": "5"})
            await collection.insert(rows(range(20)))
            await collection.flush()
        pages = Pages(client)
        await pages.next(1)
        await world.sleep(200)
        await client.compact(major=True)
        assert (await client.count(), await client.segment_count(), await other.segment_count()) == (0, 1, 0)
        assert await pages.read_all() == ORIGINAL

    play(scenario, SHORT)


def test_the_status_and_a_metric_show_the_oldest_lease() -> None:
    async def scenario(world: World) -> None:
        client, _ = await begin(world)
        await world.sleep(100)
        await client.delete_ids([0])
        await Pages(client).next()
        report = await world.proxy.status_report()
        lease = report.collections[0].oldest_lease
        assert lease is not None and 100 <= lease.age_s < 105 and 200 < lease.expires_in_s < 220
        assert f"elanus_reader_lease_age_seconds {lease.age_s}" in str(store_metrics(report, 10, shows_names=False))

    play(scenario, SHORT)


def test_many_leases_are_joined_and_lose_no_timestamp(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader_leases, "LEASES_MAX", 3)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        iterators = []
        for value in range(8):
            await client.upsert(rows(range(5), value))
            iterators.append(Pages(client))
            await iterators[-1].next(1)
            await world.sleep(1 + value % 3)
        await world.sleep(60)
        await client.flush()
        await client.compact(major=True)
        leader = world.process.leader
        assert len(leader.background.leases.active(leader.catalog.collection(C).record)) == 3
        for value, pages in enumerate(iterators):
            assert await pages.read_all() == dict.fromkeys(range(5), value)

    play(scenario, SHORT)


def test_a_timestamp_in_the_future_gets_no_lease_and_moves_no_clock() -> None:
    async def scenario(world: World) -> None:
        await Client(world).create()
        leader = world.process.leader
        tomorrow = compose(world.process.runtime.clock.now_ms() + 86_400_000)
        collection_id = leader.catalog.collection(C).record.collection_id
        request = LeaseRequest(collection_id=collection_id, timestamp=tomorrow, period_ms=1000, may_start=True)
        assert (await world.process.coordinator.renew_lease(request)).lease is None
        assert await leader.oracle.next() < tomorrow

    play(scenario)


@pytest.mark.parametrize("is_set", [False, True])
def test_an_iterator_keeps_the_ttl_of_its_timestamp(is_set: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties={} if is_set else {"collection.ttl.seconds": "10"})
        await client.insert(rows(range(5)))
        await world.sleep(15)
        await client.insert(rows(range(5, 10)))
        pages = Pages(client)
        before = await pages.read_all()
        assert len(before) == (10 if is_set else 5)
        await alter(world, {"collection.ttl.seconds": "1" if is_set else "0"})
        await world.sleep(60)
        await client.flush()
        await client.compact(major=True)
        assert await pages.read_all() == before

    play(scenario, SHORT)


@pytest.mark.extended
def test_a_job_that_rewrites_every_row_for_twenty_minutes_ends_through_failovers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cluster, "LASTS_S_MAX", 3600)
    page_count, page_rows = 40, 25
    keys = range(page_count * page_rows)

    async def scenario(world: ClusterWorld) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(keys))
        pages = Pages(client)
        for number in range(page_count):
            values = await pages.next(page_rows)
            assert list(values.values()) == [0] * page_rows
            await client.upsert(rows(values, 1))
            if number in (15, 25):
                role, name = ("coordinator", world.active) if number == 15 else ("streaming", "streaming 1")
                await world.kill(name)
                await world.join(role)
            await world.sleep(30)
        assert await pages.next() == {}
        assert await client.values() == dict.fromkeys(keys, 1)
        await client.flush()
        assert await count_stored_rows(client) == 2 * len(keys)
        await world.sleep(LEASE_LAPSE_S + 60)
        assert await count_stored_rows(client) == len(keys)

    play_cluster(scenario, ClusterOptions(coordinators=2, retention_ms=CompactionSettings().retention_ms, lease_s=10))
