"""A broker that loses records costs no row that the cluster still has, and hides no other."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest
from msgspec.structs import replace

from elanus.app.admin.check_broker import find_open_fault
from elanus.app.admin.rebuild import DataLossError, rebuild_meta
from elanus.base.errors import CorruptedError, ElanusError, OutcomeUnknownError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import fetch_channel
from elanus.meta.records import SAVED_DEFINITION, Intent, SavedDefinition, encode
from elanus.meta.store import Delete, MetaStore, Put
from elanus.model.channel import Position, vchannel_name
from elanus.model.status import StatusWarning
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.channel_use import is_unused
from elanus.nodes.streaming.flush import Flusher
from elanus.nodes.streaming.ownership import ChannelOwnership
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.wal_loss import RETENTION_CHECK_S, WATCH_S
from elanus.objects.store import ObjectStore, delete_all
from elanus.testing.client import Client, rows
from elanus.testing.fakes.faulty_broker import StoredTopic
from elanus.testing.history import LogHistory
from elanus.testing.sim.plan import Plan
from elanus.testing.sim.scenario import VirtualCluster, simulate, simulate_unchecked
from elanus.wal.append.pipelined import SLOTS_IN_FLIGHT_MAX
from elanus.wal.mq.log import BrokerLog
from elanus.wal.mq.truncations import read_truncation, write_truncation

STREAMING = ("streaming-1", "streaming-2")
RECOVERED_S = WATCH_S + 5
FLUSHED, UNFLUSHED, LATER = range(10), range(10, 16), range(16, 20)
Loss = Callable[[StoredTopic], None]
LOSSES: dict[str, Loss] = {
    "deleted": StoredTopic.recreate,
    "expired": lambda topic: topic.drop_oldest(len(topic.messages)),
    "oldest": lambda topic: topic.drop_oldest(len(topic.messages) - 2),
    "newest": lambda topic: topic.drop_newest(2),
    "ledger end": lambda topic: topic.drop_ledger_end(2),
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

    async def wait_for_warning(self, kind: str) -> StatusWarning:
        end_s = self.cluster.now_s() + 2 * RECOVERED_S
        while not (found := await self.warnings(kind)):
            assert self.cluster.now_s() < end_s, f"there is no warning {kind}"
            await self.cluster.sleep(0.1)
        return found[0]

    @property
    def channel(self) -> Channel:
        """The channel on its owner."""
        nodes = (self.cluster.shape.processes[name].streaming for name in STREAMING)
        owner = next(node for node in nodes if node is not None and node.is_open(self.pchannel))
        return owner._channels[self.pchannel].channel

    async def add_collection(self, name: str) -> Store:
        """Create a collection with unflushed rows. The cluster must have only one channel."""
        other = Store(self.cluster, Client(self.cluster, name), self.pchannel)
        await other.client.create(shard_count=1)
        await other.write(UNFLUSHED)
        return other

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
    [
        ("deleted", False),
        ("deleted", True),
        ("expired", False),
        ("oldest", True),
        ("newest", False),
        ("newest", True),
        ("ledger end", False),
    ],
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


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("replicas", [1, 2])
def test_an_append_that_comes_before_the_watch_does_not_hide_a_loss(replicas: int) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        if replicas > 1:
            await start_on_broker(cluster)
        store = await Store.fill(cluster, replicas=replicas)
        LOSSES["ledger end"](store.topic)
        await store.write(LATER)
        await store.wait_for_warning("wal_records_lost")
        await store.restart()
        assert await store.keys() == [*FLUSHED, *UNFLUSHED, *LATER]

    if replicas > 1:
        # A follower that had read the lost records accepts the failed append, which the final checks count as lost.
        simulate_unchecked(scenario)
    else:
        simulate(scenario, log_on_broker=True)


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("lose", [StoredTopic.drop_ledger_end, StoredTopic.drop_newest])
def test_an_owner_saves_its_rows_from_a_loss_that_includes_its_open(lose: Callable[[StoredTopic, int], None]) -> None:
    """A truncated topic accepts the owner's next append even so, and then seems to have all that was applied."""

    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster)
        assert store.topic.deleted is not None
        kept_count = len(store.topic.messages) - 1
        store.channel.request_term()
        store.channel.refuse_writes("for a new term")
        await store.write(LATER[:2])
        lose(store.topic, len(store.topic.messages) - kept_count)
        await store.write(LATER[2:])
        await store.restart()
        assert await store.keys() == [*FLUSHED, *UNFLUSHED, *LATER]

    simulate_unchecked(scenario)


def use_plan(monkeypatch: pytest.MonkeyPatch, **options: int) -> None:
    monkeypatch.setattr("elanus.testing.sim.scenario.Plan", partial(Plan, **options))


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("loss", ["ledger end", "deleted", "newest"])
def test_an_owner_saves_open_deferred_and_dormant_shards(loss: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def leave_deferred(*_: object) -> None:
        pass

    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster)
        dormant = await store.add_collection("dormant")
        await dormant.client.flush()
        await dormant.client.release()
        await cluster.sleep(cluster.shape.plan.growing_idle_s + 1)  # A second manifest ends its need of the WAL.
        deferred = await store.add_collection("deferred")
        await deferred.client.release()
        with monkeypatch.context() as patch:
            patch.setattr(ChannelOwnership, "_recover_in_background", leave_deferred)
            await store.restart()
            await store.write(LATER)
            channel = store.channel
            assert (len(channel.shards), len(channel.deferred), len(channel.dormant)) == (1, 1, 1)
            assert all(shard.records for shard in channel.deferred.values())
            LOSSES[loss](store.topic)
            await store.wait_for_warning("wal_records_lost")
            await cluster.stop()
        await cluster.start()
        assert await store.keys() == [*FLUSHED, *UNFLUSHED, *LATER]
        for other in (dormant, deferred):
            await other.client.load()
            assert await other.keys() == [*UNFLUSHED]

    use_plan(monkeypatch, pchannel_count=1, eager_shards_max=0, open_shards_max=2)
    simulate_unchecked(scenario)


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("loss", ["ledger end", "deleted", "newest"])
def test_the_loss_of_a_quarantined_shards_records_needs_consent(loss: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise CorruptedError("cannot apply")

    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster)
        quarantined = await store.add_collection("quarantined")
        with monkeypatch.context() as patch, pytest.raises(OutcomeUnknownError, match="quarantined"):
            patch.setattr(Shard, "apply", fail)
            await quarantined.write(range(1))
        LOSSES[loss](store.topic)
        await cluster.sleep(RECOVERED_S)
        assert not await store.warnings("wal_records_lost")
        assert "quarantined" in (await store.wait_for_warning("channel_unowned")).message
        await cluster.stop()
        cluster.shape.log_history = LogHistory()
        await store.rebuild(allow_data_loss=True)
        await cluster.start()
        assert await store.keys() == [*FLUSHED, *UNFLUSHED]

    use_plan(monkeypatch, pchannel_count=1)
    simulate_unchecked(scenario)


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("loss", ["deleted", "ledger end"])
def test_the_wal_restarts_only_after_a_flush_has_succeeded(loss: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise StorageError("the object store does not answer")

    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster)
        with monkeypatch.context() as patch:
            patch.setattr(Flusher, "flush", fail)
            LOSSES[loss](store.topic)
            with suppress(ElanusError):  # So the open finds the loss before the watch has suspected it.
                await store.client.upsert(rows([1]))
            await cluster.sleep(RECOVERED_S)
            assert not await store.warnings("wal_records_lost")
        await store.wait_for_warning("wal_records_lost")
        await store.restart()
        assert await store.keys() == [*FLUSHED, *UNFLUSHED]

    simulate_unchecked(scenario)


@pytest.mark.extended
def test_a_proven_hole_without_an_owner_is_a_warning() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster)
        lost = len(store.topic.messages)
        await store.write(range(100, 101 + SLOTS_IN_FLIGHT_MAX))
        await cluster.stop()
        del store.topic.offsets[lost], store.topic.messages[lost]
        cluster.shape.log_history = LogHistory()
        await cluster.start()
        assert store.pchannel in (await store.wait_for_warning("wal_writes_lost")).message
        await store.write(LATER)
        assert await store.keys() == [*FLUSHED, *UNFLUSHED, *LATER]

    simulate_unchecked(scenario)


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("had_shard", [True, False])
def test_a_lost_topic_that_nothing_needs_starts_again(had_shard: bool) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster)
        wide = Client(cluster, "wide")
        if had_shard:
            await wide.create(shard_count=2)
            await wide.upsert(rows(LATER))
            await wide.drop()
        await cluster.sleep(RETENTION_CHECK_S)
        await cluster.stop()
        (unused,) = cluster.shape.broker.topics.keys() - {store.pchannel}
        cluster.shape.broker.topics[unused].recreate()
        cluster.shape.log_history = LogHistory()
        await cluster.start()
        assert f"{unused}, which had no shard" in (await store.wait_for_warning("wal_records_lost")).message
        await wide.create(shard_count=2)
        await wide.upsert(rows(FLUSHED))
        await store.restart()
        assert sorted(await wide.ids()) == [*FLUSHED]
        await cluster.stop()
        await store.rebuild()
        await cluster.start()
        assert sorted(await wide.ids()) == [*FLUSHED]

    simulate_unchecked(scenario)


@pytest.mark.slow
def test_a_channel_is_in_use_if_a_shard_or_ddl_may_be_in_it() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_on_broker(cluster)
        store = await Store.fill(cluster)
        (unused,) = cluster.shape.broker.topics.keys() - {store.pchannel}
        await cluster.stop()

        async def command(runtime: Runtime, meta: MetaStore, objects: ObjectStore) -> None:
            used, record = await fetch_channel(meta, store.pchannel), await fetch_channel(meta, unused)
            assert not await is_unused(meta, objects, used)
            saved = await meta.get(SAVED_DEFINITION)
            creation = Intent(intent_id=1, kind="", collection_id=7, body=vchannel_name(unused, 7, 0).encode())
            for obstacle in (creation, Intent(intent_id=1, kind="restore"), SavedDefinition(number=0)):
                await meta.transact((), (Put(obstacle.key, encode(obstacle)),))
                assert not await is_unused(meta, objects, record)
                await meta.transact((), (Delete(creation.key), Put(saved.key, saved.value)))
                assert await is_unused(meta, objects, record)
            later = replace(await read_truncation(objects, unused), position=Position(99, 0))
            await write_truncation(runtime, objects, unused, later)
            assert not await is_unused(meta, objects, record), "the meta store is an older copy"

        await cluster.operate(command)

    simulate_unchecked(scenario)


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
