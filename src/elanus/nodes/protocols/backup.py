"""What a server offers to backups and restores; those of single roles are parts of `contracts`.

A backup takes a moment, reads its files piece by piece, and lets it go. A restore says what is to come, brings files,
and has everything made of them at once. Both are kept alive by what is asked for: what nobody has asked for in
`KEPT_S` is let go, and files that were brought for nothing are deleted.

Every call may be made again when its answer was lost.
"""

from __future__ import annotations

from typing import Final, Protocol

import msgspec

from elanus.base.errors import Action, ElanusError
from elanus.base.limits import MIB
from elanus.meta.backup_manifest import Moment
from elanus.model.segment import FileRef
from elanus.nodes.protocols.call_traits import Effect, call, repeatable

KEPT_S: Final = 600.0
PIECE_BYTES_MAX: Final = 32 * MIB
"""Of a file in one call."""


class LetGoError(ElanusError):
    """Nobody has asked for it in time, or it was ended: begin again."""

    code = 5
    action = Action.FIX_REQUEST


class KeptMoment(msgspec.Struct, frozen=True):
    """`file` holds the moment (`meta.moments`)."""

    moment_id: int
    file: FileRef


class PieceRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Bytes of a file that a moment names, or of the moment's own."""

    moment_id: int
    key: str
    offset: int
    length: int


class NewCollection(msgspec.Struct, frozen=True, kw_only=True):
    """A collection that is to come, by a name that must be free."""

    database: str
    name: str
    shard_count: int


class RestoreRequest(msgspec.Struct, frozen=True, kw_only=True):
    """`id_count`: ids needed for partitions, segments and indexes."""

    collections: tuple[NewCollection, ...]
    id_count: int


class RestorePlace(msgspec.Struct, frozen=True):
    """Where files of a collection to come belong."""

    collection_id: int
    vchannels: tuple[str, ...]


class RestoreDraft(msgspec.Struct, frozen=True, kw_only=True):
    """`places` in the order of the request; `first_id`: of those asked for; `token`: for the names of files."""

    restore_id: int
    places: tuple[RestorePlace, ...]
    first_id: int
    token: str


class NewPart(msgspec.Struct, frozen=True, kw_only=True):
    """A part of a file that is too large for one call."""

    restore_id: int
    data: bytes


class NewFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file of a collection to come: parts that were sent, one after another, then `data`. `file` says what it has to
    be."""

    restore_id: int
    file: FileRef
    parts: tuple[str, ...] = ()
    data: bytes = b""


class Restoration(msgspec.Struct, frozen=True, kw_only=True):
    """What is to be made: a moment whose collections have the ids and channels of the draft, and name the files that
    were brought. Users, roles and grants come along where the moment has them."""

    restore_id: int
    moment: Moment


class MomentSharing(Protocol):
    """A streaming node's part."""

    @repeatable
    async def pass_timestamp(self, pchannel: str, timestamp: int) -> int:
        """Give only higher timestamps to records of the channel from now on. When this returns, all others are applied;
        the answer is the highest that was given, or will never be."""
        ...


class BackupKeeping(Protocol):
    """The coordinator's part."""

    @call(Effect.SAME, lasts=True)
    async def take_moment(self) -> KeptMoment:
        """All that was acknowledged before the call, and nothing that was written after its answer."""
        ...

    @repeatable
    async def keep_moment(self, moment_id: int) -> None:
        """Somebody still needs it. LetGoError."""
        ...

    @repeatable
    async def end_moment(self, moment_id: int) -> None:
        """Nobody needs it any more."""
        ...

    @repeatable
    async def begin_restore(self, request: RestoreRequest) -> RestoreDraft: ...

    @repeatable
    async def keep_restore(self, restore_id: int) -> tuple[int, ...]:
        """Somebody is still at it; the collections that are to come. LetGoError."""
        ...

    @repeatable
    async def end_restore(self, restore_id: int) -> None:
        """Give it up. Nothing is undone of one that has finished."""
        ...

    @call(Effect.SAME, lasts=True)
    async def finish_restore(self, request: Restoration) -> None:
        """Make all of it, or nothing."""
        ...


class Backups(BackupKeeping, Protocol):
    """All of it, as a proxy offers it."""

    @call(Effect.NOTHING)
    async def read_piece(self, request: PieceRequest) -> bytes:
        """At most `PIECE_BYTES_MAX` bytes; fewer at the file's end. LetGoError."""
        ...

    @repeatable
    async def write_part(self, request: NewPart) -> str:
        """The part's name."""
        ...

    @repeatable
    async def write_file(self, request: NewFile) -> None:
        """Durable on return. LetGoError, BadParameterError when the bytes are not those of the file."""
        ...
