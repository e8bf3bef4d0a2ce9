"""No user reads or changes a collection without a grant on it, whatever happens to names, snapshots and jobs.

Ada has every privilege on two names. Root moves secret collections and aliases around at random, also between the check
of one of her requests and its action. Ada tries every name, snapshot and job that has ever existed.
"""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

import pytest

from elanus.access.changes import CreateRole, CreateUser
from elanus.access.grants import ChangeGrant
from elanus.access.policy import Grant, Role, User
from elanus.base.errors import ElanusError
from elanus.model.caller import Caller
from elanus.model.errors import ImportFailedError, NotPermittedError
from elanus.model.imports import ImportJobsRequest, ImportRequest
from elanus.model.requests import (
    AliasRequest,
    CollectionRequest,
    DatabaseRequest,
    DeleteRequest,
    FlushRequest,
    QueryRequest,
    RenameCollectionRequest,
)
from elanus.model.snapshots import (
    CreateSnapshotRequest,
    ExportSnapshotRequest,
    RestoreJobsRequest,
    RestoreSnapshotRequest,
    SnapshotRequest,
)
from elanus.testing.harness.standalone import World, play
from elanus.wire.auth import authorize
from elanus.wire.auth.authorize import AccessGate
from elanus.wire.convert.run_analyzer import AnalyzeRequest
from tests.nodes.node_calls import STRONG, Client, python_values, refused, rows
from tests.support.plain_wire import make_dispatcher

SECRET = 666
GRANTED = ("mine", "scratch")
OTHERS = ("pay", "tax", "x")
NAMES = (*GRANTED, *OTHERS)


class Trusting:
    """Logins that take the caller's word."""

    async def user_of(self, caller: Caller, rights: Any) -> str:
        return caller.authorization


class RacedGate(AccessGate):
    """Lets something happen between the check of a request and its action."""

    meanwhile: Any = None

    async def check(self, user: str, call: Any, request: Any) -> Any:
        checked = await super().check(user, call, request)
        if self.meanwhile is not None:
            await self.meanwhile()
        return checked


class Scene:
    """A server with Ada's collection `mine` and the secret collections `pay` and `tax`, each with a snapshot."""

    def __init__(self, world: World, seed: int = 0) -> None:
        self.world, self.proxy, self.random = world, world.proxy, random.Random(seed)
        self.gate = RacedGate(world.proxy, Trusting())
        self.calls = make_dispatcher(world.proxy, world.process.runtime, report=self._fail)
        self.calls.gate = self.gate
        self.secret_ids: set[int] = set()
        self.secret_jobs: list[int] = []

    @staticmethod
    def _fail(error: BaseException) -> None:
        raise error

    async def set_up(self) -> Scene:
        await self.proxy.create_database(DatabaseRequest(database="own"))
        for name in ("mine", "pay", "tax"):
            client = Client(self.world, name)
            await client.create()
            await client.insert(rows(range(3), 0 if name == "mine" else SECRET))
            snapshot = "own" if name == "mine" else "secret"
            await self.proxy.create_snapshot(CreateSnapshotRequest(collection=name, name=snapshot))
            if name != "mine":
                self.secret_ids.add(await self.id_of(name))
                self.secret_jobs.append(await self.import_into(name))
        for user, positions in (("ada", [("default", name) for name in GRANTED]), ("bob", [("own", "*")])):
            await self.proxy.change_policy(CreateRole(role=Role(name=user)))
            await self.proxy.change_policy(CreateUser(user=User(name=user, password_hash="x", roles=(user,))))
            for database, name in positions:
                grant = Grant(role=user, object_type="Global", object_name=name, privilege="All", database=database)
                await self.proxy.change_policy(ChangeGrant(grant=grant))
        self.hearing = self.world.process.runtime.tasks.spawn(self.proxy.access.refresh_forever(1), name="policy")
        await self.world.sleep(0.1)
        return self

    async def id_of(self, name: str) -> int:
        return (await self.proxy.describe_collection(CollectionRequest(collection=name))).collection_id

    async def import_into(self, name: str) -> int:
        return await self.proxy.begin_import(ImportRequest(collection=name, groups=(("in/missing.jsonl",),)))

    def ask(self, user: str, name: str, request: Any) -> Any:
        return self.calls.handle(Caller(authorization=user), name, request)

    async def root_step(self) -> None:
        """Move a name. No secret collection gets a name that Ada was granted, which would be a grant on it."""
        one, other, anything = self.random.choice(OTHERS), self.random.choice(OTHERS), self.random.choice(NAMES)
        with suppress(ElanusError):
            match self.random.randrange(8):
                case 0 | 1:
                    await self.proxy.rename_collection(RenameCollectionRequest(collection=one, new_name=other))
                case 2:
                    await self.proxy.create_alias(AliasRequest(collection=one, alias=anything))
                case 3 | 4 | 5:
                    await self.proxy.alter_alias(AliasRequest(collection=one, alias=anything))
                case 6:
                    await self.proxy.drop_alias(AliasRequest(alias=anything))
                case 7 if len(self.secret_ids) > 1 and (doomed := await self.id_of(one)) in self.secret_ids:
                    await self.proxy.drop_collection(CollectionRequest(collection=one))
                    self.secret_ids.remove(doomed)

    async def ada_step(self) -> None:
        name, snapshot = self.random.choice(NAMES), self.random.choice(("own", "secret"))
        query = QueryRequest(collection=name, filter="id >= 0", output_fields=("value",), consistency=STRONG)
        with suppress(ElanusError):
            match self.random.randrange(9):
                case 0 | 1:
                    call = self.random.choice(("CreateAlias", "AlterAlias"))
                    await self.ask("ada", call, AliasRequest(collection="mine", alias=name))
                case 2 | 3:
                    reply = await self.ask("ada", "Query", query)
                    assert all(SECRET not in python_values(field.column) for field in reply.fields)
                case 4:
                    await self.ask("ada", "Delete", DeleteRequest(collection=name, filter="id in [0, 1]"))
                case 5:
                    listed = await self.ask("ada", "ListSnapshots", CollectionRequest(collection=name))
                    assert "secret" not in [one.name for one in listed]
                case 6:
                    await self.ask("ada", "DropSnapshot", SnapshotRequest(collection=name, name="secret"))
                case 7:
                    request = RestoreSnapshotRequest(collection=name, name=snapshot, new_name="scratch")
                    await self.ask("ada", "RestoreSnapshot", request)
                    assert snapshot == "own"
                case 8:
                    jobs = await self.ask("ada", "ListImportTasks", ImportJobsRequest(collection=name))
                    assert not jobs

    async def check_secrets(self) -> None:
        for collection_id in self.secret_ids:
            name = (await self.proxy.describe_collection(CollectionRequest(collection_id=collection_id))).name
            assert await Client(self.world, name).count() == 3
        assert [one.name for one in await self.proxy.list_snapshots(CollectionRequest())].count("secret") == 2
        for job_id in self.secret_jobs:
            for user, database in (("ada", "default"), ("bob", "own")):
                request = ImportJobsRequest(database=database, job_id=job_id)
                await refused(self.ask(user, "GetImportState", request), NotPermittedError)


@pytest.mark.parametrize(
    "seed",
    [
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2)),
        *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 10)),
    ],
)
def test_no_user_reaches_a_collection_without_a_grant_on_it(seed: int) -> None:
    async def scenario(world: World) -> None:
        scene = await Scene(world, seed).set_up()
        scene.gate.meanwhile = scene.root_step
        for _ in range(400):
            await (scene.root_step() if scene.random.random() < 0.2 else scene.ada_step())
        scene.gate.meanwhile = None
        await scene.check_secrets()

    play(scenario, seed=seed)


@pytest.mark.slow
def test_the_property_fails_if_requests_do_not_carry_the_checked_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorize, "_ID_FIELDS", {})
    with pytest.raises(AssertionError):
        test_no_user_reaches_a_collection_without_a_grant_on_it(0)


@pytest.mark.slow
def test_an_action_reaches_the_collection_that_was_checked() -> None:
    async def scenario(world: World) -> None:
        scene = await Scene(world).set_up()
        await scene.proxy.create_alias(AliasRequest(collection="mine", alias="x"))
        scene.gate.meanwhile = lambda: scene.proxy.alter_alias(AliasRequest(collection="pay", alias="x"))
        await scene.ask("ada", "TruncateCollection", CollectionRequest(collection="x"))
        assert (await Client(world, "mine").count(), await Client(world, "pay").count()) == (0, 3)
        await scene.proxy.alter_alias(AliasRequest(collection="mine", alias="x"))
        (flushed,) = await scene.ask("ada", "Flush", FlushRequest(collections=("x",)))
        assert flushed.collection == "mine"

    play(scenario)


@pytest.mark.slow
def test_jobs_and_exported_files_belong_to_their_collection() -> None:
    async def scenario(world: World) -> None:
        scene = await Scene(world).set_up()
        job_id = await scene.import_into("mine")
        assert len(await scene.ask("ada", "GetImportState", ImportJobsRequest(job_id=job_id))) == 1

        request = RestoreSnapshotRequest(collection="mine", name="own", new_name="copy")
        job_id = await scene.ask("ada", "RestoreSnapshot", request)
        assert len(await scene.ask("ada", "GetRestoreSnapshotState", RestoreJobsRequest(job_id=job_id))) == 1
        foreign = RestoreJobsRequest(database="own", job_id=job_id)
        await refused(scene.ask("bob", "GetRestoreSnapshotState", foreign), NotPermittedError)

        await scene.proxy.export_snapshot(ExportSnapshotRequest(collection="pay", name="secret", place="out"))
        await world.sleep(5)
        (key,) = [key for key in await world.process.objects.list("out/") if key.endswith(".parquet")]
        await refused(scene.ask("ada", "Import", ImportRequest(collection="mine", groups=((key,),))), ImportFailedError)

    play(scenario)


@pytest.mark.slow
def test_running_a_collections_analyzer_needs_the_privilege_to_describe_it() -> None:
    async def scenario(world: World) -> None:
        scene = await Scene(world).set_up()
        public = Grant(
            role="public", object_type="Global", object_name="*", privilege="DescribeCollection", database="*"
        )
        await scene.proxy.change_policy(ChangeGrant(grant=public, revokes=True))
        await scene.ask("ada", "RunAnalyzer", AnalyzeRequest(texts=(b"a",)))
        request = AnalyzeRequest(collection="pay", field="name", texts=(b"a",))
        await refused(scene.ask("ada", "RunAnalyzer", request), NotPermittedError)

    play(scenario)
