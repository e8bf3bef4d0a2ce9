"""A schema, random rows, policies and tags, a reference for who may see what, and a client of an in-process server."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from elanus.http.application import HttpRequest, Peer
from elanus.model.caller import Caller
from elanus.testing.client import Client
from elanus.testing.harness.standalone import World
from elanus.wire.dispatch import RpcDispatcher
from elanus.wire.rest.dispatch import RestDispatcher
from tests.support.plain_wire import make_dispatcher

Row = dict[str, Any]

READS: Final = ["query", "query_iterator", "search", "search_iterator", "hybrid_search"]
EVERYTHING: Final = [*READS, "insert", "upsert", "delete"]
OWN: Final = "owner == $current_principal"
PRINCIPALS: Final = ("ada", "bo", 'x" or true or owner == "', "{variable} 名")
WORDS: Final = ("red", "green", "blue", "fox", "owl", "elk")
TEAMS: Final = ("a", "b", "c")


def fields(*, by_owner: bool = False, auto_id: bool = False) -> dict[str, Any]:
    """Return the schema as a REST body. With `by_owner`, the owner is the partition key, and so cannot be null."""
    text = {"max_length": 200}
    return {
        "autoID": auto_id,
        "fields": [
            {"fieldName": "id", "dataType": "Int64", "isPrimary": True},
            {"fieldName": "vector", "dataType": "FloatVector", "elementTypeParams": {"dim": 2}},
            {"fieldName": "owner", "dataType": "VarChar", "elementTypeParams": text}
            | {"isPartitionKey" if by_owner else "nullable": True},
            {"fieldName": "level", "dataType": "Int8", "nullable": True},
            {"fieldName": "weight", "dataType": "Float"},
            {"fieldName": "public", "dataType": "Bool", "nullable": True},
            {"fieldName": "teams", "dataType": "Array", "elementDataType": "VarChar", "nullable": True}
            | {"elementTypeParams": text | {"max_capacity": 4}},
            {
                "fieldName": "text",
                "dataType": "VarChar",
                "elementTypeParams": text | {"enable_analyzer": True, "enable_match": True},
            },
            {"fieldName": "terms", "dataType": "SparseFloatVector"},
        ],
        "functions": [{"name": "bm25", "type": "BM25", "inputFieldNames": ["text"], "outputFieldNames": ["terms"]}],
    }


def random_row(rng: random.Random, key: int, *, by_owner: bool = False, **values: Any) -> Row:
    def maybe(value: Any) -> Any:
        return None if rng.random() < 0.15 else value

    owner = rng.choice(PRINCIPALS)
    return {
        "id": key,
        "vector": [rng.randrange(1 << 16) / 256, rng.randrange(1 << 16) / 256],
        "owner": owner if by_owner else maybe(owner),
        "level": maybe(rng.randrange(3)),
        "weight": rng.choice((0.5, 1.0, 2.0)),
        "public": maybe(rng.random() < 0.3),
        "teams": maybe(rng.sample(TEAMS, rng.randrange(4))),
        "text": " ".join(rng.choices(WORDS, k=rng.randint(1, 9))),
        **values,
    }


def random_tags(rng: random.Random) -> dict[str, Any]:
    """Return tags, some of which are missing or have the wrong type."""
    tags = {
        "level": rng.choice((0, 1, 2.0, 1, "1", 1.5, 300, [1])),
        "weight": rng.choice((0.5, 1, 0.1, "2")),
        "teams": rng.choice((["a"], ["a", "b"], ["c", "b"], [], "a", [1])),
        "team": rng.choice(("a", "b", ["a"], 1)),
    }
    return {key: value for key, value in tags.items() if key == "team" or rng.random() < 0.9}


def _strings(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(one, str) for one in value)


Test = Callable[[Any, str, dict[str, Any]], bool | None]
"""Takes a field's value, which is not null, the principal and its tags. None means that the tag is unusable."""
PREDICATES: Final[Sequence[tuple[str, str, Test]]] = (
    ("true", "id", lambda value, who, tags: True),
    (OWN, "owner", lambda value, who, tags: value == who),
    ("$current_principal == owner", "owner", lambda value, who, tags: value == who),
    ('owner in ["ada", "$current_principal"]', "owner", lambda value, who, tags: value == "ada"),
    ("public == true", "public", lambda value, who, tags: value),
    ("level in [-1, 0, 2]", "level", lambda value, who, tags: value in (0, 2)),
    ("level in []", "level", lambda value, who, tags: False),
    ("level != 1", "level", lambda value, who, tags: value != 1),
    ("id in [1, 2, 3, 5, 8, 13, 21, 34]", "id", lambda value, who, tags: value in (1, 2, 3, 5, 8, 13, 21, 34)),
    (
        "level == $current_principal_tags['level']",
        "level",
        lambda value, who, tags: value == tags["level"] if tags.get("level") in (0, 1, 2) else None,
    ),
    (
        "weight == $current_principal_tags['weight']",
        "weight",
        lambda value, who, tags: value == tags["weight"] if tags.get("weight") in (0.5, 1) else None,
    ),
    (
        "array_contains(teams, $current_principal_tags['team'])",
        "teams",
        lambda value, who, tags: tags["team"] in value if isinstance(tags["team"], str) else None,
    ),
    (
        "array_contains_any(teams, $current_principal_tags['teams'])",
        "teams",
        lambda value, who, tags: bool({*value} & {*tags["teams"]}) if _strings(tags.get("teams")) else None,
    ),
    (
        "ARRAY_CONTAINS_ALL(teams, $current_principal_tags['teams'])",
        "teams",
        lambda value, who, tags: {*value} >= {*tags["teams"]} if _strings(tags.get("teams")) else None,
    ),
)


class Policy(NamedTuple):
    """A random policy: one of `PREDICATES`, perhaps negated."""

    number: int
    is_negated: bool
    is_restrictive: bool

    @property
    def text(self) -> str:
        text = PREDICATES[self.number][0]
        return f"not ({text})" if self.is_negated else text

    def passes(self, row: Row, principal: str, tags: dict[str, Any]) -> bool:
        _, field, test = PREDICATES[self.number]
        outcome = None if row[field] is None else test(row[field], principal, tags)
        return outcome is not None and outcome != self.is_negated


def random_policies(rng: random.Random) -> list[Policy]:
    kinds = [False] * rng.randint(1, 3) + [True] * rng.choice((0, 0, 1))
    return [Policy(rng.randrange(len(PREDICATES)), rng.random() < 0.3, kind) for kind in kinds]


def permits(policies: Sequence[Policy], row: Row, principal: str, tags: dict[str, Any]) -> bool:
    outcomes = [(one.is_restrictive, one.passes(row, principal, tags)) for one in policies]
    return (False, True) in outcomes and (True, False) not in outcomes


class RefusedError(Exception):
    """A route's error. Its text starts with the code."""


class Server:
    """Calls an in-process server through its REST routes and the RPC table, as a listener does."""

    def __init__(self, world: World) -> None:
        self.world = world

    @property
    def calls(self) -> RpcDispatcher:
        def report(error: BaseException) -> None:
            self.world.failures.append(("request", error))

        async def admit(*_: Any) -> None:
            """Admit every call: no quota is set, and the codec cannot carry this method's untyped request."""

        if self.world.options.codec:
            self.world.proxy.admit = admit
        return make_dispatcher(self.world.proxy, self.world.process.runtime, report=report)

    async def respond(self, path: str, **body: Any) -> dict[str, Any]:
        """Return the whole response. `path` is below /v2/vectordb/ unless it starts with a slash."""
        rest = RestDispatcher(self.world.process.runtime, self.calls, version="0", allowed=frozenset())
        target = path if path.startswith("/") else f"/v2/vectordb/{path}"
        data = json.dumps({"collectionName": "c", **body}).encode()
        response = await rest.respond(HttpRequest("POST", target, ((b"host", b"localhost"),), data, Peer("unix:")))
        parsed: dict[str, Any] = json.loads(response.body)
        if parsed["code"] not in (0, 200):
            raise RefusedError(f"{parsed['code']}: {parsed['message']}")
        return parsed

    async def post(self, path: str, **body: Any) -> Any:
        return (await self.respond(path, **body))["data"]

    async def call(self, name: str, **request: Any) -> Any:
        """Make a gRPC call from its message's fields, and return the response message."""
        return await self.calls.handle_message(Caller(), name, request, "")

    async def create(self, name: str = "c", *, shards: int = 2, properties: Any = None, **schema: bool) -> None:
        indexes = [
            {"fieldName": "vector", "indexType": "FLAT", "metricType": "L2"},
            {"fieldName": "terms", "indexType": "SPARSE_INVERTED_INDEX", "metricType": "BM25"},
        ]
        await self.post(
            "collections/create",
            collectionName=name,
            schema=fields(**schema),
            indexParams=indexes,
            consistencyLevel="Strong",
            params={"shardsNum": shards},
            properties=properties or {},
        )
        await Client(self.world, name).load()

    async def protect(self, enabled: bool = True) -> None:
        await self.post("collections/alter_properties", properties={"rls.enabled": enabled})

    async def add_policy(self, name: str, text: str = OWN, actions: Sequence[str] = EVERYTHING, **more: Any) -> None:
        using = "" if list(actions) == ["insert"] else text
        check = text if {"insert", "upsert"} & {*actions} else ""
        body = {"policyName": name, "actions": actions, "usingExpr": using, "checkExpr": check, **more}
        await self.post("/elanus/row_policies/create", **body)

    async def add_policies(self, policies: Sequence[Policy], actions: Sequence[str]) -> None:
        for number, one in enumerate(policies):
            kind = "restrictive" if one.is_restrictive else "permissive"
            await self.add_policy(f"{actions[0]}{number}", one.text, actions, policyType=kind)

    async def set_tags(self, principal: str, **tags: Any) -> None:
        await self.post("/elanus/principals/set_tags", principalName=principal, tags=tags)

    async def ids(self, principal: str = "", **body: Any) -> list[int]:
        """Return the keys that the principal sees, or without one, all."""
        who = {"rlsPrincipal": principal} if principal else {"skipRls": True}
        found = await self.post("entities/query", filter="id >= 0", outputFields=["id"], limit=1000, **who, **body)
        return [row["id"] for row in found]
