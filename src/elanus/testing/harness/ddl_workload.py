"""A client that issues random DDL of every kind and tracks the expected catalog.

    workload = DdlWorkload(world, random.Random(seed))
    await workload.act()          # runs one operation and records its outcome
    await workload.check()        # AssertionError if the catalog differs from what was acknowledged

The catalog is modeled as one flat dict (`read_catalog`). An unacknowledged call may have been applied, or may be
applied later. Once another DDL call is acknowledged, the earlier one has either been applied or never will be.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine
from typing import Any, Final

from elanus.access.changes import CreateRole, DropRole
from elanus.access.policy import Role
from elanus.base.errors import ElanusError
from elanus.model.errors import NoIndexError
from elanus.model.requests import (
    AddFieldRequest,
    AliasRequest,
    AlterPropertiesRequest,
    CollectionRequest,
    CreateCollectionRequest,
    CreateIndexRequest,
    DatabaseRequest,
    FlushRequest,
    IndexRequest,
    ListCollectionsRequest,
    LoadRequest,
    PartitionRequest,
    PartitionsRequest,
    RenameCollectionRequest,
)
from elanus.model.resource_groups import (
    CreateResourceGroupRequest,
    ResourceGroupConfig,
    ResourceGroupRequest,
    UpdateResourceGroupsRequest,
)
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType, LoadStatus
from elanus.nodes.protocols.contracts import Frontend
from elanus.testing.client import FIELDS, Client, ClientEnvironment, row

type Catalog = dict[str, Any]
type Call = Coroutine[Any, Any, Any]
type Step = tuple[Call, Catalog]
"""A call and the catalog entries it changes; None marks a removed entry."""

COLLECTIONS_MAX: Final = 4
INDEX: Final = {"index_type": "FLAT", "metric_type": "L2"}


async def read_catalog(proxy: Frontend) -> Catalog:
    """Return the whole catalog as a flat dict."""
    found: Catalog = {f"role {one.name}": one.description for one in (await proxy.policy()).roles}
    for name in await proxy.list_resource_groups():
        found[f"group {name}"] = (await proxy.describe_resource_group(ResourceGroupRequest(name))).config.node_labels
    for database in await proxy.list_databases():
        found[f"database {database.name}"] = database.properties
    for one in await proxy.list_collections(ListCollectionsRequest()):
        name, request = one.name, PartitionsRequest(collection=one.name)
        found |= {f"{name} {key}": value for key, value in one.properties.items() if key == "note"}
        found[f"{name} fields"] = [field.name for field in one.schema.fields]
        found |= {f"{name} partition {partition.name}": True for partition in one.partitions}
        found |= {f"alias {alias}": name for alias in one.aliases}
        if (await proxy.load_state(request)).state is not LoadStatus.NOT_LOADED:
            found[f"{name} loaded"] = True
        try:
            indexes = await proxy.describe_index(IndexRequest(collection=name))
        except NoIndexError:
            continue
        found |= {f"{name} index {index.name}": index.params for index in indexes}
    return found


class DdlWorkload:
    """Issues random DDL and compares the catalog with the acknowledged calls."""

    def __init__(self, environment: ClientEnvironment, rng: random.Random) -> None:
        self.known: Catalog = {}
        self._environment = environment
        self._rng = rng
        self._number = 0
        self._doubtful: Catalog = {}
        """The values that unacknowledged calls may have given these entries."""

    @property
    def _proxy(self) -> Frontend:
        return self._environment.proxy

    async def act(self) -> None:
        """Run one DDL operation, or write some rows."""
        if not self.known:
            await self.check()
        if not self._doubtful:
            step = self._rng.choice(STEPS)(self)
            if step is not None:
                await self._take(*step)
        elif await self._take(*self.create_role()):
            await self.check()
            self._doubtful = {}

    async def _take(self, call: Call, changes: Catalog) -> bool:
        """Run a call and return whether it was acknowledged."""
        before, self._doubtful = self._doubtful, self._doubtful | changes
        try:
            await call
        except ElanusError:
            await self._environment.sleep(0.1)
            return False
        self.known, self._doubtful = _changed(self.known, changes), before
        return True

    async def check(self) -> None:
        """Compare the catalog with the model; unacknowledged changes may be present or absent."""
        found = await read_catalog(self._proxy)
        if self.known:
            possible = _changed(self.known, self._doubtful)
            wrong = {
                key: (self.known.get(key), found.get(key))
                for key in {*found, *possible, *self.known}
                if found.get(key) not in (self.known.get(key), possible.get(key))
            }
            assert not wrong, f"catalog entries differ (expected, found): {wrong}"
        self.known = found

    # --- helpers ----------------------------------------------------------------------------------------------------
    def _new(self, kind: str) -> str:
        self._number += 1
        return f"{kind}{self._number}"

    def _some(self, start: str, end: str = "") -> str | None:
        """Pick a random key with this prefix and suffix, and return the part between them."""
        keys = [key for key in self.known if key.startswith(start) and key.endswith(end)]
        return self._rng.choice(keys)[len(start) :].removesuffix(end) if keys else None

    def _collection(self) -> str | None:
        return self._some("", " fields")

    def _of(self, collection: str) -> Catalog:
        return {key: value for key, value in self.known.items() if key.startswith(f"{collection} ")}

    # --- collections ------------------------------------------------------------------------------------------------
    def create(self) -> Step | None:
        if sum(key.endswith(" fields") for key in self.known) >= COLLECTIONS_MAX:
            return None
        name = self._new("c")
        schema = CollectionSchema(name=name, fields=FIELDS)
        request = CreateCollectionRequest(schema=schema, shard_count=self._rng.randint(1, 2))
        fields = [field.name for field in FIELDS]
        changes = {f"{name} fields": fields, f"{name} partition _default": True}
        return self._proxy.create_collection(request), changes

    def drop(self) -> Step | None:
        name = self._collection()
        if name is None or name in [value for key, value in self.known.items() if key.startswith("alias ")]:
            return None
        call = self._proxy.drop_collection(CollectionRequest(collection=name))
        return call, dict.fromkeys(self._of(name))

    def rename(self) -> Step | None:
        name = self._collection()
        if name is None:
            return None
        new = self._new("renamed")
        changes: Catalog = dict.fromkeys(self._of(name))
        changes |= {new + key.removeprefix(name): value for key, value in self._of(name).items()}
        changes |= {key: new for key, value in self.known.items() if key.startswith("alias ") and value == name}
        return self._proxy.rename_collection(RenameCollectionRequest(collection=name, new_name=new)), changes

    def alter(self) -> Step | None:
        name = self._collection()
        if name is None:
            return None
        note = self._new("note")
        call = self._proxy.alter_collection(AlterPropertiesRequest(collection=name, properties={"note": note}))
        return call, {f"{name} note": note}

    def add_field(self) -> Step | None:
        name = self._collection()
        if name is None:
            return None
        field = FieldSchema(0, self._new("field"), DataType.INT64, nullable=True)
        call = self._proxy.add_field(AddFieldRequest(collection=name, field=field))
        return call, {f"{name} fields": [*self.known[f"{name} fields"], field.name]}

    def create_partition(self) -> Step | None:
        name = self._collection()
        if name is None:
            return None
        partition = self._new("p")
        call = self._proxy.create_partition(PartitionRequest(collection=name, partition=partition))
        return call, {f"{name} partition {partition}": True}

    def drop_partition(self) -> Step | None:
        name = self._collection()
        partition = None if name is None else self._some(f"{name} partition p")
        if partition is None or f"{name} loaded" in self.known:
            return None
        call = self._proxy.drop_partition(PartitionRequest(collection=name or "", partition=f"p{partition}"))
        return call, {f"{name} partition p{partition}": None}

    def truncate(self) -> Step | None:
        name = self._collection()
        return None if name is None else (self._proxy.truncate_collection(CollectionRequest(collection=name)), {})

    # --- indexes and loads ------------------------------------------------------------------------------------------
    def create_index(self) -> Step | None:
        name = self._collection()
        if name is None or f"{name} index vector" in self.known:
            return None
        call = self._proxy.create_index(CreateIndexRequest(collection=name, field="vector", params=INDEX))
        return call, {f"{name} index vector": INDEX}

    def drop_index(self) -> Step | None:
        name = self._some("", " index vector")
        if name is None or f"{name} loaded" in self.known:
            return None
        return self._proxy.drop_index(IndexRequest(collection=name)), {f"{name} index vector": None}

    def load(self) -> Step | None:
        name = self._some("", " index vector")
        return None if name is None else (self._proxy.load(LoadRequest(collection=name)), {f"{name} loaded": True})

    def release(self) -> Step | None:
        name = self._some("", " loaded")
        if name is None:
            return None
        return self._proxy.release(PartitionsRequest(collection=name)), {f"{name} loaded": None}

    # --- aliases, databases, groups, roles --------------------------------------------------------------------------
    def create_alias(self) -> Step | None:
        name = self._collection()
        if name is None:
            return None
        alias = self._new("a")
        return self._proxy.create_alias(AliasRequest(collection=name, alias=alias)), {f"alias {alias}": name}

    def alter_alias(self) -> Step | None:
        name, alias = self._collection(), self._some("alias ")
        if name is None or alias is None:
            return None
        return self._proxy.alter_alias(AliasRequest(collection=name, alias=alias)), {f"alias {alias}": name}

    def drop_alias(self) -> Step | None:
        alias = self._some("alias ")
        return None if alias is None else (self._proxy.drop_alias(AliasRequest(alias=alias)), {f"alias {alias}": None})

    def create_database(self) -> Step | None:
        name = self._new("base")
        return self._proxy.create_database(DatabaseRequest(database=name)), {f"database {name}": {}}

    def alter_database(self) -> Step | None:
        number, properties = self._some("database base"), {"note": self._new("note")}
        if number is None:
            return None
        call = self._proxy.alter_database(DatabaseRequest(database=f"base{number}", properties=properties))
        return call, {f"database base{number}": properties}

    def drop_database(self) -> Step | None:
        number = self._some("database base")
        if number is None:
            return None
        name = f"base{number}"
        return self._proxy.drop_database(DatabaseRequest(database=name)), {f"database {name}": None}

    def create_group(self) -> Step | None:
        name = self._new("g")
        return self._proxy.create_resource_group(CreateResourceGroupRequest(name)), {f"group {name}": {}}

    def alter_group(self) -> Step | None:
        name, labels = self._some("group g"), {"note": self._new("note")}
        if name is None:
            return None
        request = UpdateResourceGroupsRequest({f"g{name}": ResourceGroupConfig(node_labels=labels)})
        return self._proxy.update_resource_groups(request), {f"group g{name}": labels}

    def drop_group(self) -> Step | None:
        name = self._some("group g")
        if name is None:
            return None
        return self._proxy.drop_resource_group(ResourceGroupRequest(f"g{name}")), {f"group g{name}": None}

    def create_role(self) -> Step:
        name = self._new("r")
        return self._proxy.change_policy(CreateRole(role=Role(name=name))), {f"role {name}": ""}

    def drop_role(self) -> Step | None:
        name = self._some("role r")
        return None if name is None else (self._proxy.change_policy(DropRole(role=f"r{name}")), {f"role r{name}": None})

    # --- writes, which advance the logs and manifests ---------------------------------------------------------------
    def write(self) -> Step | None:
        name = self._collection()
        if name is None:
            return None
        self._number += 1
        return Client(self._environment, name).upsert([row(self._number % 20, self._number)]), {}

    def flush(self) -> Step | None:
        name = self._collection()
        return None if name is None else (self._proxy.flush(FlushRequest(collections=(name,))), {})


STEPS: Final[tuple[Callable[[DdlWorkload], Step | None], ...]] = (
    DdlWorkload.create,
    DdlWorkload.create,
    DdlWorkload.drop,
    DdlWorkload.rename,
    DdlWorkload.alter,
    DdlWorkload.add_field,
    DdlWorkload.create_partition,
    DdlWorkload.drop_partition,
    DdlWorkload.truncate,
    DdlWorkload.create_index,
    DdlWorkload.drop_index,
    DdlWorkload.load,
    DdlWorkload.load,
    DdlWorkload.release,
    DdlWorkload.create_alias,
    DdlWorkload.alter_alias,
    DdlWorkload.drop_alias,
    DdlWorkload.create_database,
    DdlWorkload.alter_database,
    DdlWorkload.drop_database,
    DdlWorkload.create_group,
    DdlWorkload.alter_group,
    DdlWorkload.drop_group,
    DdlWorkload.create_role,
    DdlWorkload.drop_role,
    DdlWorkload.write,
    DdlWorkload.write,
    DdlWorkload.flush,
    DdlWorkload.flush,
)


def _changed(known: Catalog, changes: Catalog) -> Catalog:
    return {key: value for key, value in (known | changes).items() if value is not None}
