"""A broker that loses records costs no row that the cluster still has, and hides no other."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import pytest

from elanus.app.admin.check_broker import find_open_fault
from elanus.app.admin.rebuild import DataLossError, rebuild_meta
from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.store import MetaStore
from elanus.model.status import StatusWarning
from elanus.nodes.streaming.wal_loss import RETENTION_CHECK_S, WATCH_S
from elanus.objects.store import ObjectStore, delete_all
from elanus.testing.client import Client, rows
from elanus.testing.fakes.faulty_broker import StoredTopic
from elanus.testing.history import LogHistory
from elanus.testing.sim.scenario import VirtualCluster, simulate, simulate_unchecked
from elanus.wal.mq.log import BrokerLog

STREAMING = ("streaming-1", "streaming-2")
RECOVERED_S = WATCH_S + 5
FLUSHED, UNFLUSHED, LATER = range(10), range(10, 16), range(16, 20)
Loss = Callable[[StoredTopic], None]
LOSSES: dict[str, Loss] = {
    "deleted": StoredTopic.recreate,
    "expired": lambda topic: topic.drop_oldest(len(topic.messages)),
    "oldest": lambda topic: topic.drop_oldest(len(topic.messages) - 2),
    "newest": lambda topic: topic.drop_newest(2),
}


@dataclass
class Store:
    """A cluster with one shard, and the topic that carries it."""

    cluster: VirtualCluster
    client: Client
    pchannel: str

    @classmethod
    async def fill(cls, cluster: VirtualCluster, *, flushes: bool = True, replicas: int = 1) -> Store:
        client = Client(cluster)
        await client.create(shard_count=1)
        if replicas > 1:
            await client.release()
            await client.load(replicas=replicas)
        await cluster.sleep(WATCH_S)
        report = await cluster.proxy.status_report()
        store = cls(cluster, client, next(channel.name for channel in report.channels if channel.shards))
        await store.write(FLUSHED)
        if flushes:
            await client.flush()
            await cluster.sleep(1)
        await store.write(UNFLUSHED)
        return store

    @property
    def topic(self) -> StoredTopic:
        return self.cluster.shape.broker.topics[self.pchannel]

    async def write(self, keys: range) -> None:
        for key in keys:
            await self.client.upsert(rows([key]))

    async def keys(self) -> list[int]:
        return sorted(await self.client.ids())

    async def warnings(self, kind: str) -> list[StatusWarning]:
        return [warning for warning in (await self.cluster.proxy.status_report()).warnings if warning.kind == kind]

    async def restart(self) -> None:
        await self.cluster.stop()
        await self.cluster.start()

    def _log(self, runtime: Runtime) -> BrokerLog:
        return self.cluster.shape.broker.log(self.cluster.shape.hosts[STREAMING[0]], runtime)

    async def rebuild(self, *, allow_data_loss: bool = False) -> str:
        lines: list[str] = []

        async def command(runtime: Runtime, meta: MetaStore, objects: ObjectStore) -> None:
            await rebuild_meta(
                runtime, meta, objects, self._log(runtime), lines.append, allow_data_loss=allow_data_loss
            )

        self.cluster.lose_metadata()
        await self.cluster.operate(command)
        return "\n".join(lines)

    async def open_fault(self) -> str:
        faults = []

        async def command(runtime: Runtime, meta: MetaStore, _: ObjectStore) -> None:
            faults.append(await find_open_fault(meta, self._log(runtime), self.pchannel))

        await self.cluster.operate(command)
        return faults[0]


async def start_on_broker(cluster: VirtualCluster) -> None:
    cluster.shape.log_on_broker = True
    await cluster.start()


@pytest.mark.extended
@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("loss", "is_written"),
    [("deleted", False), ("deleted", True), ("expired", False), ("oldest", True), ("newest", False), ("newest", True)],
)
def test_an_owner_saves_its_rows(loss: str, is_written: bool) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        store = await Store.fill(cluster, flushes=is_written, replicas=2)
        await store.client.delete_ids([0])
        LOSSES[loss](store.topic)
        expected = [*FLUSHED[1:], *UNFLUSHED]
        if is_written:
            with suppress(ElanusError):
                await store.client.upsert(rows([1]))
        await cluster.sleep(RECOVERED_S)
        (warning,) = await store.warnings("wal_records_lost")
        assert store.pchannel in warning.message
        await store.write(LATER)
        for _ in range(4):  # The follower takes its turn.
            assert await store.keys() == [*expected, *LATER]
        await store.restart()
        assert await store.keys() == [*expected, *LATER]
        await cluster.stop()
        assert "cannot" not in await store.rebuild()
        await cluster.start()
        assert await store.keys() == [*expected, *LATER]

    simulate(scenario, log_on_broker=True)


def test_a_broker_that_does_not_answer_is_no_loss() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        store = await Store.fill(cluster)
        for name in STREAMING:
            cluster.shape.broker.inject_faults(cluster.shape.hosts[name]).away = True
        await cluster.sleep(3 * WATCH_S)
        cluster.shape.broker.calm()
        await store.write(LATER)
        await cluster.sleep(RECOVERED_S)
        assert not await store.warnings("wal_records_lost")

    simulate(scenario, log_on_broker=True)


def test_a_lowered_retention_is_a_warning_and_refuses_no_write() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        store = await Store.fill(cluster)
        for topic in cluster.shape.broker.topics.values():
            topic.unsafe_retention = "retention.ms=-1 (now 3000)"
        await cluster.sleep(RETENTION_CHECK_S + 1)
        assert any(store.pchannel in warning.message for warning in await store.warnings("wal_retention_unsafe"))
        LOSSES["expired"](store.topic)
        await cluster.sleep(RECOVERED_S)
        await store.restart()
        await store.write(LATER)
        await cluster.sleep(RETENTION_CHECK_S)
        assert (await cluster.proxy.status_report()).health == "ok"
        assert await store.keys() == [*FLUSHED, *UNFLUSHED, *LATER]
        for topic in cluster.shape.broker.topics.values():
            topic.unsafe_retention = ""
        await cluster.sleep(RETENTION_CHECK_S + 1)
        assert not await store.warnings("wal_retention_unsafe")

    simulate(scenario, log_on_broker=True)


def lose_flushed_end(topic: StoredTopic) -> None:
    topic.drop_newest(len(UNFLUSHED) + 1)


@pytest.mark.extended
@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("loss", "flushes", "left"),
    [
        (LOSSES["deleted"], False, []),
        (LOSSES["deleted"], True, [*FLUSHED]),
        (LOSSES["expired"], True, [*FLUSHED]),
        (LOSSES["oldest"], True, [*FLUSHED, *UNFLUSHED[-2:]]),
        (LOSSES["oldest"], False, [*UNFLUSHED[-2:]]),
        (lose_flushed_end, True, [*FLUSHED]),
    ],
    ids=["deleted unflushed", "deleted", "expired", "oldest", "oldest unflushed", "newest"],
)
def test_a_loss_without_an_owner_is_named_and_needs_consent(loss: Loss, flushes: bool, left: list[int]) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster, flushes=flushes)
        await cluster.stop()
        loss(store.topic)
        cluster.shape.log_history = LogHistory()  # The old one would report the loss as a violation.
        assert store.pchannel in await store.open_fault()
        await cluster.start()
        await cluster.sleep(2)
        (warning,) = await store.warnings("channel_unowned")
        assert f"can open {store.pchannel}: " in warning.message and "rebuild" in warning.advice
        await cluster.stop()
        with pytest.raises(DataLossError, match=store.pchannel):
            await store.rebuild()
        await store.rebuild(allow_data_loss=True)
        await cluster.start()
        assert await store.keys() == left
        await store.write(LATER)
        await store.restart()
        assert await store.keys() == [*left, *LATER]
        await cluster.stop()
        await store.rebuild()
        await cluster.start()
        assert await store.keys() == [*left, *LATER]

    simulate_unchecked(scenario)


def test_a_follower_flushes_what_it_has_when_the_owner_is_gone_too() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster, replicas=2)
        await cluster.sleep(0.2)
        nodes = {name: cluster.shape.processes[name].streaming for name in STREAMING}
        cluster.pause(next(name for name, node in nodes.items() if node is not None and node.is_open(store.pchannel)))
        LOSSES["expired"](store.topic)
        await cluster.sleep(RECOVERED_S)
        assert await store.warnings("channel_unowned")
        await cluster.stop()
        await store.rebuild(allow_data_loss=True)
        await cluster.start()
        assert await store.keys() == [*FLUSHED, *UNFLUSHED]

    simulate_unchecked(scenario)


async def forget_truncations(_: Runtime, __: MetaStore, objects: ObjectStore) -> None:
    """Leave the store as release 0.6.0 does."""
    await delete_all(objects, await objects.list("wal/truncations/"))


def test_a_topic_of_an_earlier_release_opens_without_its_newest_flushed_records() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster)
        quiet = Client(cluster, "quiet")  # Its rows keep the start of replay before the loss.
        await quiet.create(shard_count=len((await cluster.proxy.status_report()).channels))
        await quiet.upsert(rows(range(20)))
        await store.write(LATER)
        await store.client.flush()
        await cluster.sleep(1)
        await cluster.stop()
        store.topic.drop_newest(2)
        cluster.shape.log_history = LogHistory()
        assert store.pchannel in await store.open_fault()
        await cluster.operate(forget_truncations)
        for _ in range(2):  # The second start finds a truncation record.
            await cluster.start()
            await cluster.sleep(1)
            assert await store.keys() == [*FLUSHED, *UNFLUSHED, *LATER]
            await cluster.stop()

    simulate_unchecked(scenario)


def test_a_topic_of_an_earlier_release_opens_without_the_record_at_which_its_replay_starts() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster)
        await cluster.stop()
        lose_flushed_end(store.topic)
        cluster.shape.log_history = LogHistory()
        assert "where its replay starts" in await store.open_fault()
        await cluster.operate(forget_truncations)
        for _ in range(2):  # The second start finds a truncation record.
            await cluster.start()
            await cluster.sleep(1)
            assert await store.keys() == [*FLUSHED]
            await cluster.stop()

    simulate_unchecked(scenario)


def test_without_a_truncation_record_a_rebuild_says_what_it_cannot_know() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster)
        await cluster.stop()
        assert not await store.open_fault()
        await cluster.operate(forget_truncations)
        assert "a loss of records cannot be excluded" in await store.rebuild()
        await cluster.start()
        assert await store.keys() == [*FLUSHED, *UNFLUSHED]

    simulate_unchecked(scenario)
