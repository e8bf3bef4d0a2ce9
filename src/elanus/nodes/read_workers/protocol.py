"""The RPCs between a store's primary process and its read workers, which run on the same machine.

A worker memory-maps the files and holds the growing rows of the shards that its clients read, so it serves those reads
by itself. It gets WAL records and metadata through this protocol, and forwards writes. The primary also serves
`Coordinator` and `Streaming`. A worker serves `WorkerMetrics`, `ProxyCache`, and, to receive the primary's commands,
`Streaming` and `Query`.

What belongs to the whole server exists only in the primary: the token buckets of rate limits, and the local models.
"""

from __future__ import annotations

from typing import Protocol

import msgspec
import numpy as np

from elanus.functions.encoders.config import Encoding
from elanus.functions.providers.local import ArrayReply, ModelChoice, Task
from elanus.meta.store import Item
from elanus.model.channel import Position
from elanus.nodes.protocols.call_traits import Effect, call, idempotent, reads
from elanus.quotas.limiter import RateLimit
from elanus.wal.worker_feed import StoredRecord


class Records(msgspec.Struct, frozen=True):
    """WAL records of a channel, in order: each one's position, and its bytes or storage location."""

    positions: tuple[Position, ...]
    data: tuple[np.ndarray | StoredRecord, ...]


class WorkerMetrics(Protocol):
    """A worker's interface for reporting its metrics."""

    @reads
    async def metrics(self) -> bytes:
        """Return the metrics in Prometheus text format."""
        ...


class PrimaryModels(Protocol):
    """The primary's `LocalModels`, as a worker's `ModelHost`. A call lasts if the model has to be downloaded."""

    @call(Effect.NOTHING, lasts=True)
    async def run(self, model: ModelChoice, task: Task) -> np.ndarray: ...

    @call(Effect.NOTHING, lasts=True)
    async def inspect(self, name: str, revision: str, encoding: Encoding) -> ArrayReply | None: ...

    @call(Effect.NOTHING, lasts=True)
    async def read_plugin_revision(self, name: str) -> str: ...


class Primary(Protocol):
    """The primary's interface to its workers. Each worker (`worker`) has a name that is never reused."""

    @call(Effect.SAME, lasts=True)
    async def join(self, worker: str, address: str) -> int:
        """Register the worker at `address`, and return its proxy's id."""
        ...

    @idempotent
    async def leave(self, worker: str) -> None:
        """Deregister a worker that has stopped serving."""
        ...

    @idempotent
    async def report_reads(self, worker: str, served: tuple[str, ...], forwarded: tuple[str, ...]) -> None:
        """Keep open the shards whose reads the worker has `served`, and let it serve those that it has `forwarded`.

        Raises FencedError after eviction.
        """
        ...

    @call(Effect.NOTHING, lasts=True)
    async def records(self, worker: str, pchannel: str, after: Position) -> Records:
        """Wait for WAL records above `after` and return at least one.

        Raises FencedError if the worker was evicted, or TruncatedError if the records are gone.
        """
        ...

    @reads
    async def log_end(self, worker: str, pchannel: str) -> Position:
        """Return a position at or above every record acknowledged before the call.

        Raises FencedError after eviction.
        """
        ...

    @call(Effect.MORE)
    async def take_tokens(self, limits: tuple[RateLimit, ...], amount: float) -> None:
        """Charge a call against the whole server's rate limits. Raises RateLimitError if one is exhausted."""
        ...

    @reads
    async def item(self, key: str) -> Item | None:
        """Read one key from the meta store."""
        ...

    @reads
    async def items(self, prefix: str) -> tuple[Item, ...]:
        """Read all keys with this prefix from the meta store."""
        ...
