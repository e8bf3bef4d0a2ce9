"""Concurrent manifest edits share commits, and each caller gets the outcome of its own."""

import asyncio

import msgspec
import pytest

from elanus.meta.manifests import CommitResult, EditRefusal, ShardEdit
from elanus.model.segment import Manifest
from elanus.nodes.coordinator.jobs import group_commit
from elanus.nodes.coordinator.jobs.group_commit import GroupCommitter
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import World, play


def noting(vchannel: str, number: int, refused: int) -> ShardEdit:
    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        if number == refused:
            return EditRefusal("refused")
        return msgspec.structs.replace(manifest, dropped_partitions=(*manifest.dropped_partitions, number))

    return ShardEdit(vchannel, edit)


@pytest.mark.slow
@pytest.mark.parametrize(("refused", "commits_max"), [(0, 3), (7, 20)])
def test_edits_share_commits_and_apply_once(refused: int, commits_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_commit, "SEGMENTS_MIN", 1)
    monkeypatch.setattr(group_commit, "PAUSE_S_PER_SEGMENT", 1.0)
    numbers = range(1, 21)

    async def scenario(world: World) -> None:
        client, leader = Client(world), world.process.leader
        await client.create()
        await client.insert(rows([1]))
        await client.flush()
        (vchannel,) = leader.placement.shards
        committer = GroupCommitter(leader.context, leader.guard)

        async def commit(number: int) -> CommitResult | EditRefusal:
            await world.sleep(number / 20)
            return await committer.commit([noting(vchannel, number, refused)])

        before = await leader.context.manifests.read(vchannel)
        outcomes = await asyncio.gather(*map(commit, numbers))
        after = await leader.context.manifests.read(vchannel)
        assert before is not None and after is not None
        assert [isinstance(one, EditRefusal) for one in outcomes] == [number == refused for number in numbers]
        assert sorted(after.manifest.dropped_partitions) == [number for number in numbers if number != refused]
        assert after.manifest.version - before.manifest.version <= commits_max

    play(scenario)
