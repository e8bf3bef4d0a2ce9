"""The WAL interface: one ordered, durable, single-writer log per pchannel.

The log is the source of truth: every later owner replays an acknowledged append, in the same order and at the same
position. All implementations (memory, local files, object store, message queues) give the same guarantees and pass the
same suite, `testing.conformance.wal`.

A position is (term, sequence, offset): the writer's term, the batch's number in that term (from 0, without gaps), and
the record's index in the batch. Positions are permanent and compare in log order.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Buffer, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol, runtime_checkable

import msgspec

from elanus.base.errors import Action, CorruptedError, ElanusError
from elanus.base.limits import KIB
from elanus.model.channel import Position

type Payload = Buffer

type Confirm = Callable[[], Awaitable[None]]
"""Confirms the term with one meta transaction. Raises FencedError if another term has been assigned since."""


class TruncatedError(ElanusError):
    """The requested records were truncated: start from a newer manifest. Never means "not yet written"."""

    code = 5
    action = Action.ELSEWHERE


class RecordsLostError(CorruptedError):
    """A broker lacks records that it had acknowledged and that no truncation released."""


class FormatError(ElanusError):
    """The data is intact, but this build does not read its format version."""

    code = 5
    action = Action.UNSUPPORTED


@dataclass(frozen=True, slots=True)
class OpenReport:
    """Statistics of a recovery, shown to the operator if a torn tail was discarded."""

    files: int = 0
    """Number of files read from `replay_from` on."""
    bytes_read: int = 0
    copied_frames: int = 0
    """Batches after the last synced mark, copied into the new term's own file."""
    copied_bytes: int = 0
    cut_file: str = ""
    """The file with a torn tail, or empty. The tail was never acknowledged and stays in the old file."""
    cut_offset: int = 0
    cut_bytes: int = 0
    abandoned: tuple[str, ...] = ()
    """Files of earlier opens that never served. Nothing in them is needed."""
    earlier_terms: int = 0
    """In an object store, the terms whose ends were looked up one by one. Only a truncation spares later opens that."""
    hole: str = ""
    """On a broker, where acknowledged records after `replay_from` are provably missing; empty if none are."""
    lacks_open: bool = False
    """On a broker, whether a term after `replay_from` has lost its first messages, and perhaps the end of the last."""


class LogWriter(Protocol):
    """The exclusive writer of one pchannel in one term."""

    @property
    def term(self) -> int:
        """The writer's term."""
        ...

    @property
    def end(self) -> Position:
        """Position of the log's last durable record, from any term; ORIGIN if there is none."""
        ...

    @property
    def report(self) -> OpenReport:
        """Statistics of the recovery that opened this writer."""
        ...

    async def append(self, records: Sequence[Payload]) -> Position:
        """Append a non-empty batch and return the position of its first record once it is durable.

        Several appends may be in flight. They become durable and return strictly in call order, which is fixed before
        the call's first await. The buffers must not change until the call returns. The batch of a cancelled caller
        stays in flight.

        OverloadedError means that too much is in flight; nothing was written and the writer stays usable. Any other
        error ends the writer. After OutcomeUnknownError a successor may or may not replay the batch; after
        DiskFullError or StorageError it certainly will not. FencedError means that a higher term has opened the log and
        the batch was not written.
        """
        ...

    async def close(self) -> None:
        """Wait for appends in flight and release the log. Idempotent."""
        ...


BY_REFERENCE_BYTES_MIN: Final = 64 * KIB
"""For smaller batches, sending the records to a read worker is faster than having it read the file."""


class StoredAt(NamedTuple):
    """A location in a file."""

    path: str
    offset: int


@runtime_checkable
class PlacingWriter(Protocol):
    """A writer whose files other processes on this machine can read."""

    def stored_at(self, position: Position) -> StoredAt | None:
        """Return where the records of a just-appended batch start; they are contiguous. None for a small batch."""
        ...


@runtime_checkable
class RollingWriter(Protocol):
    """A writer that puts many batches into one file, which truncation deletes only as a whole."""

    def roll(self) -> None:
        """Start a new file with the next batch that is appended."""
        ...


@runtime_checkable
class ProvingWriter(LogWriter, Protocol):
    """A writer that can tell, without appending, that it has no successor."""

    async def is_unfenced(self) -> bool:
        """Return True only if no higher term had finished opening the log before this call."""
        ...


class Log(Protocol):
    """The WAL of all pchannels of one store."""

    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> LogWriter:
        """Fence all lower terms, recover the tail, confirm the term, and return the exclusive writer.

        Every record from `replay_from` on must be readable; read it from the meta store after the term was committed
        there. `confirm` is awaited between fencing and the first append. A term can be opened only once, even if the
        open fails, so retry under a new term.

        Raises FencedError if this or a higher term was opened before. Raises CorruptedError, naming the file, if an
        acknowledged record is damaged or the log lacks records that `replay_from` implies. After DiskFullError, reopen
        under a new term.
        """
        ...

    def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        """Yield the records after `after` in order, up to the durable end at the start of the read.

        This instance must have opened the pchannel. A record's memory stays valid while it is referenced. Raises
        TruncatedError if records after `after` have been deleted.
        """
        ...

    async def truncate(self, pchannel: str, before: Position) -> None:
        """Allow all records before `before` to be deleted. Some may stay readable.

        Call this only once the meta store's `replay_from` is durably at or after `before`.
        """
        ...


class Follower(Protocol):
    """A reader that tails the log, possibly on another machine than the writer.

    Not for concurrent use, except that one task may wait in `next` while another calls `at_end`.
    """

    @property
    def position(self) -> Position:
        """The last record that `next` returned; initially the starting position."""
        ...

    async def next(self) -> list[tuple[Position, memoryview]]:
        """Return the next one or more records, waiting indefinitely. Every later owner replays them too.

        Raises TruncatedError if the next record was deleted, and CorruptedError if it is damaged. After any other error
        or a cancellation, the next call returns the same records.
        """
        ...

    async def at_end(self) -> bool:
        """Return whether no record after `position` was acknowledged before this call.

        True makes a read that started before the call linearizable. On False, consume `next` and call again. Raises
        TruncatedError like `next`.
        """
        ...

    async def close(self) -> None:
        """Stop reading ahead. An `at_end` in flight returns, or raises UnavailableError. Idempotent."""
        ...


class Extent(NamedTuple):
    """The bounds of a log, for callers that have no metadata."""

    term: int
    """The highest term that was opened; 0 if the log was never used."""
    begins: Position
    """A replay from here finds the log complete. All earlier records were released for deletion."""


@runtime_checkable
class SharedLog(Log, Protocol):
    """A log that several processes can access: one appends, and any can follow."""

    async def extent(self, pchannel: str) -> Extent:
        """Return the log's bounds. Needs no open and fences no writer."""
        ...

    def follow(self, pchannel: str, after: Position) -> Follower:
        """Return a read-only follower of the records after `after`. Needs no open."""
        ...


@runtime_checkable
class BrokeredLog(Protocol):
    """What a `Log` adds that depends on a message broker."""

    async def check_broker(self) -> None:
        """Probe the broker, without adding a record. Raises StorageError if it does not serve this process."""
        ...


@runtime_checkable
class AppendProbingLog(BrokeredLog, Protocol):
    """A log that remembers the channels on which an open or an append has failed.

    `check_broker` runs both of its checks. A cluster judges them apart, since one topic may fail for all nodes.
    """

    async def check_reads(self) -> None:
        """Make a request that only reads. Raises StorageError."""
        ...

    async def check_appends(self, pchannels: Iterable[str] = ()) -> None:
        """Append to those channels and to `pchannels`, without adding a record. Raises StorageError."""
        ...


@runtime_checkable
class RestartableLog(Log, Protocol):
    """What a `Log` adds whose records another system keeps, and may delete or lose while the owner runs.

    The `find_` methods need an earlier open. They raise StorageError if the broker does not answer, which is no loss.
    """

    async def find_loss(self, pchannel: str) -> str:
        """Return why needed records seem to be missing; empty if none do. Only the next open can tell for certain."""
        ...

    async def find_unsafe_retention(self, pchannel: str) -> str:
        """Return the topic's name and the settings by which the broker will delete or refuse records, if any."""
        ...

    def topic_name(self, pchannel: str) -> str:
        """Return the name by which the broker's operator knows an open pchannel."""
        ...

    async def restart(self, pchannel: str, term: int, confirm: Confirm) -> LogWriter:
        """Like `open`, but give up all earlier records. Followers that have not passed them get TruncatedError.

        The caller appends a record and moves the start of replay there, before it acknowledges any write.
        """
        ...


class TruncationNote(msgspec.Struct, frozen=True, kw_only=True):
    """What made a truncation safe. Without the meta store, only this tells a missing manifest from an idle shard."""

    flushed_through: dict[str, Position]
    """By vchannel, the position that the shard's committed manifest covered."""
    ddl_number: int
    """The last DDL operation that a catalog checkpoint covered."""


@runtime_checkable
class BucketLog(Protocol):
    """What a `Log` adds whose batches are objects: each costs a request to replay, and a copy may lack any of them."""

    def replay_horizon(self, pchannel: str) -> Position:
        """Return the position below which an open log has too many objects to replay. It advances in large steps."""
        ...

    def annotate_truncation(self, pchannel: str, note: TruncationNote) -> None:
        """Have the next `truncate` store this note atomically with its effect."""
        ...
