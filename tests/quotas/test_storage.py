"""Disk quotas in a cluster: every proxy enforces them at each level, from settings and properties."""

from __future__ import annotations

from typing import Any, cast

import msgspec
import pytest

from elanus.app.config.quotas import QuotaSettings
from elanus.app.config.settings import Settings
from elanus.model.requests import (
    AlterPropertiesRequest,
    CollectionRequest,
    CreateCollectionRequest,
    DatabaseRequest,
    DeleteRequest,
    InsertRequest,
    PartitionRequest,
)
from elanus.model.schema import CollectionSchema
from elanus.nodes.coordinator.enforcement.disk_quotas import CHECK_S
from elanus.quotas.errors import DiskQuotaError
from elanus.quotas.rates import Quota, QuotaLevel
from elanus.testing.client import FIELDS, Client, rows
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster

SMALL = "0.001"
"""In MB; smaller than any segment."""
PLACES = (
    ("default", "books", "_default"),
    ("default", "books", "old"),
    ("default", "films", ""),
    ("shop", "wares", ""),
)
FULL = {
    QuotaLevel.PARTITION: PLACES[:1],
    QuotaLevel.COLLECTION: PLACES[:2],
    QuotaLevel.DATABASE: PLACES[:3],
    QuotaLevel.CLUSTER: PLACES,
}
"""The targets that are over quota at each level once `books` has a segment in `_default`."""


class Limited(ClusterOptions, frozen=True, kw_only=True):
    """Options with a disk quota."""

    disk_mb: str

    def settings(self) -> Settings:
        return msgspec.structs.replace(super().settings(), quotas=QuotaSettings(disk_mb=self.disk_mb))


async def refusing(world: ClusterWorld) -> tuple[tuple[str, str, str], ...]:
    """Return the targets where inserts are rejected, which must be the same on every proxy."""
    found = []
    for member in world.members.values():
        if (proxy := member.process.proxy) is not None:
            refused = []
            for database, collection, partition in PLACES:
                request = InsertRequest(database=database, collection=collection, partition=partition)
                try:
                    await proxy.admit(Quota.INSERT, request)
                except DiskQuotaError:
                    refused.append((database, collection, partition))
            found.append(tuple(refused))
    assert found[0] == found[1]
    return found[0]


async def fill(world: ClusterWorld) -> Client:
    """Create one segment in the first of `PLACES`."""
    books = Client(cast("Any", world), "books")
    await books.create()
    await books.proxy.create_partition(PartitionRequest(collection="books", partition="old"))
    await books.proxy.create_database(DatabaseRequest(database="shop"))
    for database, name in (("default", "films"), ("shop", "wares")):
        schema = CollectionSchema(name=name, fields=FIELDS)
        await books.proxy.create_collection(CreateCollectionRequest(database=database, schema=schema))
    assert await refusing(world) == ()
    await books.insert(rows(range(100)))
    await books.flush()
    await world.sleep(2 * CHECK_S)
    return books


@pytest.mark.parametrize("level", QuotaLevel)
def test_inserts_are_rejected_above_configured_quota(level: QuotaLevel) -> None:
    async def scenario(world: ClusterWorld) -> None:
        books = await fill(world)
        assert await refusing(world) == FULL[level]
        message = [one.state for one in await world.proxy.restrictions()]
        assert message == (["DenyToWrite"] if level is QuotaLevel.CLUSTER else []), "only what everybody is refused"
        await world.proxy.admit(Quota.DELETE, DeleteRequest(collection="books"))
        await books.proxy.truncate_collection(CollectionRequest(collection="books"))
        await world.sleep(2 * CHECK_S)
        assert await refusing(world) == ()

    play_cluster(scenario, Limited(proxies=2, disk_mb=f"{level}={SMALL}"))


@pytest.mark.parametrize("level", [QuotaLevel.DATABASE, QuotaLevel.COLLECTION, QuotaLevel.PARTITION])
def test_property_overrides_setting_immediately(level: QuotaLevel) -> None:
    async def scenario(world: ClusterWorld) -> None:
        await fill(world)
        assert await refusing(world) == ()
        for quota, expected in ((SMALL, FULL[level]), ("1000", ()), (SMALL, FULL[level])):
            if level is QuotaLevel.DATABASE:
                properties = {"database.diskQuota.mb": quota}
                await world.proxy.alter_database(DatabaseRequest(database="default", properties=properties))
            else:
                properties = {f"{level}.diskProtection.diskQuota.mb": quota}
                await world.proxy.alter_collection(AlterPropertiesRequest(collection="books", properties=properties))
            assert await refusing(world) == expected

    play_cluster(scenario, Limited(proxies=2, disk_mb=f"{level}=100"))


def test_new_coordinator_knows_disk_usage() -> None:
    async def scenario(world: ClusterWorld) -> None:
        await fill(world)
        await world.kill(world.active)
        while not world.has_leader:
            await world.sleep(0.5)
        await world.sleep(2 * CHECK_S)
        assert await refusing(world) == PLACES

    play_cluster(scenario, Limited(proxies=2, coordinators=2, disk_mb=SMALL))
