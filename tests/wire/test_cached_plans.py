"""From bytes to bytes: cached plans and decodings stay right across writes, restarts, revocations and denials."""

from __future__ import annotations

import random
from collections.abc import Awaitable
from typing import Any, cast

import numpy as np
import pytest

from elanus.access.authorize import Authorizer
from elanus.access.policy import Grant, Policy, Role, User
from elanus.base.errors import ElanusError
from elanus.model.caller import Caller
from elanus.model.errors import CallerError
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest
from elanus.model.types import DataType
from elanus.nodes.streaming.shard_reader import count_reads
from elanus.testing.harness.standalone import World
from elanus.wire.auth.authorize import AccessGate
from elanus.wire.convert import decode_data
from elanus.wire.dispatch import RpcDispatcher
from elanus.wire.proto.messages import messages
from elanus.wire.rpc_table import CALLS
from tests.nodes.node_calls import NAME, TEXT_ID, VALUE, VECTOR, Client, run
from tests.support.plain_wire import make_dispatcher

STEPS = (*("Upsert",) * 4, "Delete", "Delete", "flush", "restart", "revoke", "deny", "recreate")
DENIAL = {"collection.queryRate.max.qps": "0", "collection.searchRate.max.vps": "0"}
ADA = Caller()


class Store:
    """A collection with string keys behind a dispatcher, its one user's privileges, and the rows it should have."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.world, self.rng = world, rng
        self.client = Client(world, fields=(TEXT_ID, VECTOR, VALUE, NAME))
        self.faults: list[BaseException] = []
        self.values: dict[str, int] = {}
        self.may_read, self.is_denied, self.written = True, False, 0

    def rights(self) -> Authorizer:
        privileges = ("Upsert", "Delete", *(("Query", "Search") if self.may_read else ()))
        grants = [
            Grant(role="r", object_type="Collection", object_name="c", privilege=one, database="default")
            for one in privileges
        ]
        ada = User(name="ada", password_hash="x", roles=("r",))
        return Authorizer(Policy(version=2, users=(ada,), roles=(Role(name="r"),), grants=tuple(grants)))

    def resolve(self, request: CollectionRequest) -> Awaitable[tuple[str, str, int]]:
        return self.world.process.proxy.resolve(request)

    async def identify(self, _: Caller) -> str:
        return "ada"

    def dispatcher(self) -> RpcDispatcher:
        runtime = self.world.process.runtime
        calls = make_dispatcher(self.world.proxy, runtime, report=self.faults.append)
        calls.gate = gate = AccessGate(cast("Any", self), cast("Any", None))
        gate.identify = self.identify  # type: ignore[method-assign,assignment]
        return calls

    def keys(self) -> list[str]:
        return [f"é{number}" for number in self.rng.sample(range(8), self.rng.randint(1, 3))]

    async def step(self, what: str) -> None:
        keys, value = self.keys(), self.rng.randrange(100)
        if what == "Upsert":
            vectors = {"dim": 2, "float_vector": {"data": [self.rng.random() for _ in keys * 2]}}
            columns = [
                {"type": DataType.VARCHAR, "field_name": "id", "scalars": {"string_data": {"data": keys}}},
                {
                    "type": DataType.INT64,
                    "field_name": "value",
                    "scalars": {"long_data": {"data": [value] * len(keys)}},
                },
                {"type": DataType.FLOAT_VECTOR, "field_name": "vector", "vectors": vectors},
            ]
            await self.write(what, fields_data=columns, num_rows=len(keys))
            self.values |= dict.fromkeys(keys, value)
        elif what == "Delete":
            await self.write(what, expr=f"id in {keys}")
            self.values = {key: value for key, value in self.values.items() if key not in keys}
        elif what == "flush":
            await self.client.flush()
            await self.world.settle(1.0)
        elif what == "restart":
            await self.world.restart()
        elif what == "revoke":
            self.may_read = not self.may_read
        elif what == "deny":
            self.is_denied = not self.is_denied
            change: Any = {"properties": DENIAL} if self.is_denied else {"delete_keys": tuple(DENIAL)}
            await self.world.proxy.alter_collection(AlterPropertiesRequest(collection="c", **change))
        else:
            await self.client.drop()
            await self.client.create(shard_count=self.rng.randint(1, 2))
            self.values, self.is_denied = {}, False

    async def write(self, name: str, **fields: Any) -> None:
        data = messages().methods[name].request(collection_name="c", **fields).SerializeToString()
        result = messages().MutationResult.FromString(await self.dispatcher().handle_bytes(name, data, ADA))
        assert not result.status.code, result.status.reason
        self.written = result.timestamp

    async def read(self, name: str, **fields: Any) -> Any:
        """Return the response if the read is allowed, after comparing it with that of the request decoded afresh."""
        calls, method, level = self.dispatcher(), messages().methods[name], self.rng.randrange(4)
        fields |= {"consistency_level": level, "guarantee_timestamp": self.written if level == 1 else 0}
        data = method.request(collection_name="c", output_fields=["value", "name"], **fields).SerializeToString()
        try:
            found = method.response.FromString(await calls.handle_bytes(name, data, ADA))
        except CallerError:
            assert not self.may_read
            return None
        assert self.may_read and bool(found.status.code) == self.is_denied
        request = (decode_data.search if name == "Search" else decode_data.query)(data, "")
        if self.is_denied:
            with pytest.raises(ElanusError):
                await calls.handle(ADA, name, request)
            return None
        usual = method.response.FromString(CALLS[name].encode(request, await calls.handle(ADA, name, request)))
        found.session_ts = usual.session_ts = 0
        assert found == usual
        return found

    async def check(self) -> None:
        keys = self.keys()
        templates = {"keys": {"array_val": {"string_data": {"data": keys}}}}
        for request in {"expr": f"id in {keys}"}, {"expr": "id in {keys}", "expr_template_values": templates}:
            if (found := await self.read("Query", **request)) is not None:
                values = list(found.fields_data[0].scalars.long_data.data)
                assert values == [self.values[key] for key in sorted(keys) if key in self.values]
        vector = np.array([self.rng.random(), 0], "<f4").tobytes()
        group = messages().PlaceholderGroup(placeholders=[{"type": DataType.FLOAT_VECTOR, "values": [vector]}])
        await self.read(
            "Search",
            placeholder_group=group.SerializeToString(),
            dsl=self.rng.choice(["", "value < 50"]),
            search_params=[{"key": "topk", "value": "3"}],
        )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_cached_plans_follow_every_change(seed: int) -> None:
    async def scenario(world: World) -> None:
        store = Store(world, rng := random.Random(seed))
        await store.client.create(shard_count=1 + seed % 2)
        for what in rng.sample(STEPS * 2, 2 * len(STEPS)):
            await store.step(what)
            await store.check()
            await store.check()
        assert not store.faults

    inline_before, _ = count_reads()
    run(scenario)
    assert count_reads()[0] > inline_before + 10
