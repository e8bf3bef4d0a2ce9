"""The clients of a run. The seed determines their operations, and their observations go into the history.

All clients contend for a few hot keys in two independent partitions, and each also inserts its own keys. A row has two
fields, which partial updates set one at a time. Each field of a key in a partition is one register in the history. A
rejected call had no effect, unless its error says that the outcome is unknown. A call without a reply within `CALL_S`
may have taken effect. One extra client creates, fills, reads and drops its own collections and partitions.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from elanus.base.errors import Action, ElanusError
from elanus.model.errors import CollectionNotFoundError
from elanus.model.requests import Consistency, ListCollectionsRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.protocols.contracts import Frontend
from elanus.testing.client import ID, VALUE, VECTOR, Client, Row
from elanus.testing.history import GuaranteeViolation
from elanus.testing.sim.linearizability import ClientHistory, Read, Write
from elanus.testing.sim.trace import Trace

CALL_S: Final = 30.0
COUNTS_MAX: Final = 5
EMPHASIS: Final = 6
EMPHASIS_OF: Final = {"flush": 12, "compact": 6, "balance": 12}
"""Emphasis factors for expensive operations, tuned to find the bugs they expose."""
KEYS_OF_CLIENT: Final = 1000
SEARCHES_PER_SHAPE: Final = 2
THINK_S_MAX: Final = 0.1
MAIN: Final = "main"
OTHER: Final = FieldSchema(0, "other", DataType.INT64)
FIELDS: Final = (ID, VECTOR, VALUE, OTHER)
PARTITIONS: Final = ("_default", "p")
_SET_FIELDS: Final = ("value", "other")
LATE: Final = frozenset({"create", "load", "release"})
"""DDL calls that change the result of later calls if they are applied late."""

WEIGHTS: Final = {
    "upsert": 22,
    "insert": 12,
    "delete": 10,
    "patch": 8,
    "query": 26,
    "count": 7,
    "search": 8,
    "flush": 0.5,
    "compact": 1,
    "reload": 0.5,
    "balance": 0.5,
}
LEVELS: Final = ("STRONG", "STRONG", "STRONG", "SESSION", "BOUNDED", "EVENTUALLY")


class Site(Protocol):
    """A client's environment: a proxy, a clock, and a way to request a channel move."""

    trace: Trace
    name: str

    @property
    def proxy(self) -> Frontend: ...
    def now_s(self) -> float: ...
    async def sleep(self, seconds: float) -> None: ...
    async def balance(self) -> bool: ...


class Load(msgspec.Struct, frozen=True):
    """The size and mix of a workload.

    Each of `clients` runs `operations` operations, and the DDL client goes through `collections` collections. All
    clients share `hot_keys` keys. `emphasis` names an operation that runs more often. `replicas` applies to the shared
    collection; with two, nodes follow channels that others own. An `index_type` other than FLAT indexes segments of any
    size. `rivals` is the number of extra clients that write a few rows conditionally, and
    `unique_writers` of those that insert into a collection with unique keys. `restores` is how often a further client
    restores a collection of its own as of an earlier time, and `changes` how often another changes a collection whose
    queries are repeated at their timestamps. With `joins`, segments are tiny enough to be joined, and an operator acts
    during those joins.
    """

    clients: int = 4
    operations: int = 66
    collections: int = 2
    hot_keys: int = 10
    emphasis: str = ""
    replicas: int = 1
    index_type: str = "FLAT"
    rivals: int = 0
    unique_writers: int = 0
    restores: int = 0
    changes: int = 0
    joins: bool = False


@dataclass
class Score:
    """The call counts of a run."""

    calls: Counter[str] = field(default_factory=Counter)
    acknowledged: Counter[str] = field(default_factory=Counter)
    unknown: int = 0
    refused: int = 0


class Record(NamedTuple):
    """The history and call counts that clients update."""

    history: ClientHistory
    score: Score


class WrongResult(GuaranteeViolation):
    """A response that no state of the data can explain."""


class UnknownOutcome(Exception):
    """The call may or may not have taken effect."""


def register(partition: str, key: int, field_name: str) -> int:
    """Return the history's register number for a field of a key in a partition."""
    return PARTITIONS.index(partition) * 10_000_000 + 2 * key + _SET_FIELDS.index(field_name)


class Worker:
    """One client."""

    def __init__(self, site: Site, load: Load, record: Record, rng: random.Random, number: int) -> None:
        self._site = site
        self._load = load
        self._history, self._score = record.history, record.score
        self._rng = rng
        self._client = Client(site, MAIN, FIELDS)
        self._own = number * KEYS_OF_CLIENT
        self._inserted = 0
        self._mine: list[int] = []
        # Excludes inserts of unknown outcome: applied late, they would duplicate a row upserted since.
        self._session = 0
        self._values = number << 20

    # --- calls ------------------------------------------------------------------------------------------------------
    async def _call[R](self, kind: str, call: Awaitable[R], reported: object) -> R:
        """Await a call.

        Raises `ElanusError` if it was rejected without effect, or `UnknownOutcome` if the outcome is unknown.
        """
        trace, name = self._site.trace, self._site.name
        self._score.calls[kind] += 1
        trace.note(name, kind, reported)
        try:
            async with asyncio.timeout(CALL_S):
                response = await call
        except TimeoutError:
            self._score.unknown += 1
            trace.note(name, "no answer", kind)
            raise UnknownOutcome from None
        except ElanusError as error:
            trace.note(name, "refused", f"{kind}: {type(error).__name__}: {error.message}")
            if error.action is Action.CORRUPTED:
                raise WrongResult(f"{kind}: {type(error).__name__}: {error.message}") from error
            if error.action is Action.UNKNOWN:
                self._score.unknown += 1
                raise UnknownOutcome from None
            self._score.refused += 1
            raise
        self._score.acknowledged[kind] += 1
        return response

    async def run(self) -> None:
        """Run the workload's number of random operations."""
        weights, more = dict(WEIGHTS), self._load.emphasis
        if more:
            weights[more] *= EMPHASIS_OF.get(more, EMPHASIS)
        for _ in range(self._load.operations):
            kind = self._rng.choices(list(weights), list(weights.values()))[0]
            try:
                await getattr(self, f"do_{kind}")()
            except ElanusError, UnknownOutcome:
                await self._site.sleep(self._rng.random() * 0.1)
            await self._site.sleep(self._rng.random() * THINK_S_MAX)

    # --- writes -----------------------------------------------------------------------------------------------------
    def _row(self, key: int) -> Row:
        self._values += 2
        vector = [float(key % KEYS_OF_CLIENT), 1.0]
        return {"id": key, "vector": vector, "value": self._values, "other": self._values + 1}

    def _partition(self) -> str:
        return PARTITIONS[self._rng.random() < 0.2]

    def _keys(self) -> list[int]:
        pool = [*range(self._load.hot_keys), *self._mine[: self._load.hot_keys]]
        return sorted(self._rng.sample(pool, min(len(pool), self._rng.randint(1, 3))))

    async def _write(self, kind: str, partition: str, rows: Sequence[Row], call: Awaitable[Any]) -> None:
        """Run a call that sets these fields of these keys, and record it in the history."""
        begun, name = self._history.tick(), self._site.name
        writes = [
            Write(name, register(partition, row["id"], field), row[field], begun)
            for row in rows
            for field in _SET_FIELDS
            if field in row
        ]
        for write in writes:
            self._history.wrote(write)
        reported = {row["id"]: row.get("value", row.get("other")) for row in rows}
        try:
            reply = await self._call(kind, call, f"{partition} {reported}")
        except ElanusError:
            for write in writes:
                self._history.withdraw(write)
            raise
        ended = self._history.tick()
        for write in writes:
            write.ended, write.ended_s = ended, self._site.now_s()
        self._session = max(self._session, reply.timestamp)

    async def do_upsert(self) -> None:
        rows, partition = [self._row(key) for key in self._keys()], self._partition()
        await self._write("upsert", partition, rows, self._client.upsert(rows, partition=partition))

    async def do_insert(self) -> None:
        first = self._own + self._inserted
        self._inserted += self._rng.randint(1, 4)
        rows = [self._row(key) for key in range(first, self._own + self._inserted)]
        await self._write("insert", PARTITIONS[0], rows, self._client.insert(rows))
        self._mine += [row["id"] for row in rows]

    async def do_delete(self) -> None:
        keys, partition = self._keys(), self._partition()
        rows: list[Row] = [{"id": key, "value": None, "other": None} for key in keys]
        await self._write("delete", partition, rows, self._client.delete_ids(keys, partition=partition))

    async def do_patch(self) -> None:
        """Set one field of one key; rejected if the key does not exist."""
        row = self._row(self._rng.choice(self._keys()))
        one = {"id": row["id"], (retained := self._rng.choice(_SET_FIELDS)): row[retained]}
        call = self._client.upsert([one], partial_update=True, partition=PARTITIONS[0])
        await self._write("patch", PARTITIONS[0], [one], call)

    # --- reads ------------------------------------------------------------------------------------------------------
    def _level(self) -> tuple[str, Consistency]:
        name = self._rng.choice(LEVELS)
        token = self._session if name == "SESSION" else 0
        return name, Consistency(level=ConsistencyLevel[name], guarantee_timestamp=token)

    def _some_keys(self) -> list[int]:
        return sorted({*self._keys(), *self._keys(), *self._keys(), *range(0, self._load.hot_keys, 2)})

    def _saw(
        self, keys: Sequence[int], found: Sequence[Row], partition: str, begun: tuple[int, float], level: str
    ) -> None:
        rows = {row["id"]: row for row in found}
        if len(rows) != len(found) or not rows.keys() <= set(keys):
            raise WrongResult(f"T4: asked for {list(keys)}, found {found}")
        ended = self._history.tick()
        for key in keys:
            for name in _SET_FIELDS:
                value = rows[key][name] if key in rows else None
                at = register(partition, key, name)
                self._history.read(Read(self._site.name, at, value, begun[0], ended, begun[1], level))

    async def do_query(self) -> None:
        keys, partition, (level, consistency) = self._some_keys(), self._partition(), self._level()
        begun = (self._history.tick(), self._site.now_s())
        call = self._client.rows(
            f"id in {keys}", ("id", *_SET_FIELDS), consistency=consistency, partitions=(partition,)
        )
        found = await self._call("query", call, f"{level} {partition} {keys}")
        self._saw(keys, found, partition, begun, level)

    async def do_search(self) -> None:
        """Repeat one shape with other vectors, filters and consistency levels, as applications do."""
        partition = self._partition()
        for _ in range(SEARCHES_PER_SHAPE):
            await self._search(partition)

    async def _search(self, partition: str) -> None:
        keys = self._some_keys()
        level, consistency = self._level()
        begun = (self._history.tick(), self._site.now_s())
        call = self._client.search_rows(
            [float(keys[0] % KEYS_OF_CLIENT), 1.0],
            2 * self._load.hot_keys,  # no fewer than the keys, and constant, so that searches repeat their shape
            filter=f"id in {keys}",
            output_fields=("id", *_SET_FIELDS),
            consistency=consistency,
            partitions=(partition,),
        )
        found = await self._call("search", call, f"{level} {partition} {keys}")
        self._saw(keys, found, partition, begun, level)

    async def do_count(self) -> None:
        await self._count(self._some_keys(), self._partition())

    async def _count(self, keys: Sequence[int], partition: str) -> int:
        begun = self._history.tick()
        call = self._client.count(f"id in {keys}", partitions=(partition,))
        count = await self._call("count", call, f"{partition} {keys}")
        registers = [register(partition, key, "value") for key in keys]
        least, most = self._history.bounds(registers, begun, self._history.tick())
        if not least <= count <= most:
            raise WrongResult(f"T4: counted {count} of {keys} in {partition}, possible are {least} to {most}")
        return count

    async def read_all(self) -> None:
        """Read and count every key ever written, at Strong. Call only when no other client is writing."""
        for number, partition in enumerate(PARTITIONS):
            registers = [one - number * 10_000_000 for one in self._history.registers if one // 10_000_000 == number]
            keys = sorted({one // 2 for one in registers})
            if keys:
                await self._read_and_count(keys, partition)

    async def _read_and_count(self, keys: Sequence[int], partition: str) -> None:
        """Check that a count matches a query, which detects duplicate rows because only the query deduplicates.

        Retries, because a late write may land between the two, but not every time.
        """
        for _ in range(COUNTS_MAX):
            begun = (self._history.tick(), self._site.now_s())
            call = self._client.rows(f"id in {keys}", ("id", *_SET_FIELDS), partitions=(partition,))
            found = await self._call("query", call, f"STRONG {partition} {len(keys)} keys")
            self._saw(keys, found, partition, begun, "STRONG")
            count = await self._count(keys, partition)
            if count == len(found):
                return
            await self._site.sleep(1.0)
        raise WrongResult(f"T4: {len(found)} of {len(keys)} keys are in {partition}, but {count} are counted")

    # --- maintenance ------------------------------------------------------------------------------------------------
    async def do_flush(self) -> None:
        await self._call("flush", self._client.flush(), "")

    async def do_compact(self) -> None:
        await self._call("compact", self._client.compact(), "")

    async def do_reload(self) -> None:
        await self._call("release", self._client.release(), "")
        await self._site.sleep(self._rng.random() * 0.2)
        while True:
            try:
                await self._call("load", self._client.load(replicas=self._load.replicas), "")
                return
            except ElanusError, UnknownOutcome:
                await self._site.sleep(0.2)

    async def do_balance(self) -> None:
        self._score.calls["balance"] += 1
        self._score.acknowledged["balance"] += await self._site.balance()


class DdlClient:
    """A client that creates and drops its own collections.

    It uses each name once, because a call with an unknown outcome may be applied much later. Effects that such a call
    could undo are not checked.
    """

    def __init__(self, site: Site, score: Score, rng: random.Random) -> None:
        self._site = site
        self._score = score
        self._rng = rng
        self._name = ""
        self._unknown: set[str] = set()

    async def _surely(self, kind: str, call: Callable[[], Awaitable[Any]]) -> bool:
        """Retry a call until it succeeds. Return False if the collection does not exist."""
        while True:
            self._score.calls[kind] += 1
            self._site.trace.note(self._site.name, kind, self._name)
            try:
                async with asyncio.timeout(CALL_S):
                    await call()
                self._score.acknowledged[kind] += 1
                return True
            except CollectionNotFoundError:
                return False
            except (ElanusError, TimeoutError) as error:
                self._site.trace.note(self._site.name, "refused", f"{kind}: {type(error).__name__}: {error}")
                if not isinstance(error, ElanusError) or error.action is Action.UNKNOWN:
                    self._unknown.add(kind)
                elif error.action is Action.FIX_REQUEST and self._unknown & LATE:
                    raise UnknownOutcome from None
                elif error.action in (Action.CORRUPTED, Action.FIX_REQUEST):
                    raise WrongResult(f"{kind} {self._name}: {type(error).__name__}: {error.message}") from error
                await self._site.sleep(0.1 + self._rng.random() * 0.3)

    async def run(self, turns: int) -> None:
        """Create, fill, read and drop `turns` collections."""
        for turn in range(turns):
            self._name, self._unknown = f"scratch{turn}", set()
            try:
                await self._turn(turn)
            except UnknownOutcome:
                self._site.trace.note(self._site.name, "gives up", self._name)
            await self._site.sleep(self._rng.random() * 0.3)

    async def _turn(self, turn: int) -> None:
        client = Client(self._site, self._name, FIELDS)
        await self._surely("create", partial(client.create, shard_count=1 + self._rng.randint(0, 1)))
        keys = list(range(turn * 10, turn * 10 + self._rng.randint(1, 5)))
        rows = [{"id": key, "vector": [1.0, float(key)], "value": turn, "other": 0} for key in keys]
        await self._surely("upsert", partial(client.upsert, rows))
        await self._compare(client, keys)
        await self._partition(client, keys)
        await self._surely("drop", client.drop)
        if not self._unknown & LATE:
            await self._gone()

    async def _partition(self, client: Client, keys: list[int]) -> None:
        await self._surely("create_partition", partial(client.create_partition, "p"))
        row = {"id": 999, "vector": [1.0, 1.0], "value": 1, "other": 0}
        await self._surely("upsert", partial(client.upsert, [row], partition="p"))
        await self._compare(client, [*keys, 999])
        await self._surely("release", client.release)
        await self._surely("drop_partition", partial(client.drop_partition, "p"))
        await self._surely("load", client.load)
        await self._compare(client, keys)

    async def _compare(self, client: Client, keys: list[int]) -> None:
        found: list[int] = []

        async def call() -> None:
            found[:] = await client.ids()

        await self._surely("query", call)
        if found != keys:
            raise WrongResult(f"T1: {self._name} holds {found} instead of {keys}")

    async def _gone(self) -> None:
        listed: list[str] = []

        async def call() -> None:
            listed[:] = [one.name for one in await self._site.proxy.list_collections(ListCollectionsRequest())]

        await self._surely("list", call)
        if self._name in listed:
            raise WrongResult(f"T8: {self._name} was dropped and is listed")
