"""Calls the methods of a job in a worker process, and feeds it a collection's rows."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import msgspec
import pyarrow as pa
from msgspec.structs import replace

from elanus.base.errors import Action, ElanusError
from elanus.base.limits import MIB
from elanus.base.process.subprocess_rpc import CompanionError, RpcSubprocess
from elanus.model.errors import RequestError, UnsupportedError
from elanus.model.requests import Consistency, QueryReply, QueryRequest
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.codec import encode
from elanus.wire.console.protocol import WorkerReply, WorkerRequest
from elanus.wire.rest.caller import RestCaller

PAGE_BYTES: Final = 16 * MIB
PAGE_ROWS_MAX: Final = 16_384
FIRST_PAGE_ROWS: Final = 256
"""Size of the first page, from which the row size is estimated."""
_ITERATOR: Final = {"iterator": "True", "reduce_stop_for_best": "True"}


class JobFailedError(ElanusError):
    """A worker process has ended or failed unexpectedly."""

    action = Action.FIX_REQUEST


class Job:
    """A job in its worker process."""

    def __init__(self, worker: RpcSubprocess) -> None:
        self._worker = worker

    async def call(self, method: str, *arguments: Any) -> Any:
        """Return the method's result as plain values. Raises RequestError if the job refuses its input."""
        try:
            data = await self._worker.call(msgspec.msgpack.encode(WorkerRequest(method, list(arguments))))
        except CompanionError as error:
            raise JobFailedError(f"{error.message}; a job has limited memory and time, so try less data") from error
        reply = msgspec.msgpack.decode(data, type=WorkerReply)
        if reply.refusal:
            raise RequestError(reply.refusal)
        return reply.result

    async def add_page(self, page: QueryReply) -> None:
        """Send one page of rows to the job."""
        await self.call("add_page", encode(page))


@asynccontextmanager
async def started(caller: RestCaller, name: str, module: str) -> AsyncIterator[Job]:
    """Yield a new job of `elanus.console.<module>`. Raises UnsupportedError if the console is turned off."""
    if caller.workers is None:
        raise UnsupportedError(f"{name}, because the setting server.console is false")
    async with caller.workers.start(name, f"elanus.console.{module}") as worker:
        yield Job(worker)


async def pages(caller: RestCaller, query: QueryRequest, key: str, share: float = 1.0) -> AsyncGenerator[QueryReply]:
    """Yield the query's rows in primary key order, all read at one timestamp. `share` selects a random sample."""
    strong = Consistency(ConsistencyLevel.STRONG)
    pinning = replace(
        query, output_fields=(key,), params={**query.params, **_ITERATOR, "limit": "1"}, consistency=strong
    )
    timestamp = (await caller.perform("Query", pinning)).session_timestamp
    query = replace(query, consistency=Consistency(guarantee_timestamp=timestamp, use_default=True))
    own, sample = query.filter and f"({query.filter})", f"random_sample({share:.12f})" if share < 1 else ""
    after, limit = "", FIRST_PAGE_ROWS
    while True:
        condition = " and ".join(filter(None, (own, after, sample)))
        request = replace(query, filter=condition, params={**query.params, **_ITERATOR, "limit": str(limit)})
        page: QueryReply = await caller.perform("Query", request)
        if not row_count(page):
            return
        yield page
        last = pa.array(next(one.column.values for one in page.fields if one.field.name == key))[-1].as_py()
        after, query = f"{key} > {{last}}", replace(query, templates={"last": last})
        limit = max(1, min(PAGE_ROWS_MAX, PAGE_BYTES * row_count(page) // size_bytes(page)))


def row_count(page: QueryReply) -> int:
    return len(page.fields[0].column) if page.fields else 0


def size_bytes(page: QueryReply) -> int:
    return sum(one.column.nbytes for one in page.fields)
