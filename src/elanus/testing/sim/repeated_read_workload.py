"""Two clients of one collection: one changes it in every way, and the other repeats its queries at their timestamps.

T13: a repeated query returns the rows that it returned first. It may be refused only if its timestamp has no lease.
A first page that reaches no coordinator gets no lease, and can miss a change of the TTL that happens at that moment.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from elanus.base.errors import ElanusError
from elanus.meta.records import READER_LEASES, ReaderLeaseRecord, decode
from elanus.model.errors import CollectionNotFoundError, ReadTimeoutError
from elanus.model.imports import (
    AUTO_COMMIT,
    WRITE_MODE,
    ImportJobsRequest,
    ImportRequest,
    ImportState,
    is_upsert,
)
from elanus.model.requests import AlterPropertiesRequest, Consistency, QueryReply
from elanus.model.schema import TTL_PROPERTY
from elanus.model.types import ConsistencyLevel
from elanus.objects.store import ObjectStore
from elanus.testing.client import Client, python_values, rows
from elanus.testing.sim.cluster import Cluster
from elanus.testing.sim.workload import THINK_S_MAX, Load, Record, Site, UnknownOutcome, Worker, WrongResult

TIMELINE: Final = "timeline"
KEY_COUNT: Final = 8
IMPORTED_ROWS: Final = 4
TTL_S: Final = 1
WEIGHTS: Final = {
    "write": 50,
    "delete_by_filter": 5,
    "flush": 10,
    "compact": 8,
    "import": 8,
    "commit_imports": 8,
    "change_ttl": 8,
}
LEVELS: Final = (ConsistencyLevel.STRONG, ConsistencyLevel.STRONG, ConsistencyLevel.EVENTUALLY)
NEW_QUERY_SHARE: Final = 0.25
RETRY_S: Final = 0.2


class _Query(NamedTuple):
    timestamp: int
    rows: Mapping[int, int]
    """Values by key."""
    is_leased: bool
    """Whether the metadata store had its lease when it returned. A lease outlasts the run."""


class RepeatedReadWorker(Worker):
    """Runs `Load.changes` changes, and reads meanwhile. Then it drops the collection: imported rows are in no WAL."""

    def __init__(
        self, site: Site, load: Load, record: Record, rng: random.Random, cluster: Cluster, objects: ObjectStore
    ) -> None:
        super().__init__(site, load, record, rng, 0)
        self._client = Client(site, TIMELINE)
        self._cluster = cluster
        self._objects = objects
        self._numbers = itertools.count(KEY_COUNT)
        self._queries: list[_Query] = []
        self._is_changing = True
        self._has_changed_ttl = False

    async def run(self) -> None:
        await asyncio.gather(self._change(), self._read())
        while True:
            with suppress(ElanusError, UnknownOutcome):
                for query in self._queries:
                    await self._repeat(query)
                break
            await self._site.sleep(RETRY_S)
        while not await self._drop():
            await self._site.sleep(RETRY_S)

    async def _drop(self) -> bool:
        try:
            await self._call("drop timeline", self._client.drop(), "")
        except (ElanusError, UnknownOutcome) as error:
            return isinstance(error, CollectionNotFoundError)
        return True

    # --- changes ----------------------------------------------------------------------------------------------------
    async def _change(self) -> None:
        for kind in self._rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=self._load.changes):
            try:
                await getattr(self, f"do_{kind}")()
            except ElanusError, UnknownOutcome:
                await self._site.sleep(RETRY_S)
            await self._site.sleep(self._rng.random() * THINK_S_MAX)
        self._is_changing = False

    async def do_write(self) -> None:
        keys, value = self._rng.sample(range(KEY_COUNT), 2), next(self._numbers)
        if self._rng.random() < 0.8:
            await self._call("upsert timeline", self._client.upsert(rows(keys, value)), f"{keys}={value}")
        else:
            await self._call("delete timeline", self._client.delete_ids(keys), keys)

    async def do_delete_by_filter(self) -> None:
        condition = f"id % 3 == {self._rng.randrange(3)}"
        await self._call("delete timeline", self._client.delete(condition), condition)

    async def do_import(self) -> None:
        keys = list(itertools.islice(self._numbers, IMPORTED_ROWS))
        name = f"import/{keys[0]}.json"
        options = {AUTO_COMMIT: self._rng.choice(("true", "false")), **self._rng.choice(({}, {WRITE_MODE: "upsert"}))}
        if is_upsert(options):
            keys += self._rng.sample(range(KEY_COUNT), 3)
        await self._objects.put(name, json.dumps(rows(keys, keys[0])).encode())
        request = ImportRequest(collection=TIMELINE, groups=((name,),), options=options)
        await self._call("import", self._site.proxy.begin_import(request), f"{keys} {options}")

    async def do_commit_imports(self) -> None:
        proxy = self._site.proxy
        for job in await self._call("list imports", proxy.import_jobs(ImportJobsRequest(collection=TIMELINE)), ""):
            if job.state is ImportState.UNCOMMITTED:
                await self._call("commit import", proxy.commit_import(ImportJobsRequest(job_id=job.job_id)), job.job_id)

    async def do_change_ttl(self) -> None:
        self._has_changed_ttl = True
        request = AlterPropertiesRequest(collection=TIMELINE, delete_keys=(TTL_PROPERTY,))
        if self._rng.random() < 0.5:
            request = AlterPropertiesRequest(collection=TIMELINE, properties={TTL_PROPERTY: str(TTL_S)})
        await self._call("change ttl", self._site.proxy.alter_collection(request), request.properties)

    # --- reads ------------------------------------------------------------------------------------------------------
    async def _read(self) -> None:
        while self._is_changing:
            with suppress(ElanusError, UnknownOutcome):
                if not self._queries or self._rng.random() < NEW_QUERY_SHARE:
                    await self._begin_query()
                else:
                    await self._repeat(self._rng.choice(self._queries))
            await self._site.sleep(self._rng.random() * 2 * THINK_S_MAX)

    async def _begin_query(self) -> None:
        reply = await self._query("first page", Consistency(level=self._rng.choice(LEVELS)))
        query = _Query(reply.session_timestamp, _values_of(reply), self._has_lease(reply.session_timestamp))
        self._site.trace.note(self._site.name, "read", query)
        self._queries.append(query)

    async def _repeat(self, query: _Query) -> None:
        try:
            reply = await self._query("repeat", Consistency(guarantee_timestamp=query.timestamp))
        except ReadTimeoutError as error:
            if "older than what is kept" not in error.message:
                raise
            if query.is_leased:
                raise WrongResult(f"T13: {query.timestamp} has a lease, and was refused: {error.message}") from error
            return
        is_repeatable = query.is_leased or not self._has_changed_ttl
        if is_repeatable and _values_of(reply) != query.rows:
            raise WrongResult(f"T13: at {query.timestamp} the rows were {query.rows}, and now are {_values_of(reply)}")

    async def _query(self, kind: str, consistency: Consistency) -> QueryReply:
        call = self._client.query("id >= 0", ("id", "value"), consistency=consistency, iterator=True, limit=1000)
        return await self._call(kind, call, consistency.guarantee_timestamp)

    def _has_lease(self, timestamp: int) -> bool:
        items = self._cluster.meta_server.state.items
        records = (decode(ReaderLeaseRecord, items[key].value, key) for key in items if key.startswith(READER_LEASES))
        return any(lease.covers(timestamp) for record in records for lease in record.leases)


def _values_of(reply: QueryReply) -> dict[int, int]:
    columns = {field.field.name: python_values(field.column) for field in reply.fields}
    return dict(zip(columns["id"], columns["value"], strict=True))
