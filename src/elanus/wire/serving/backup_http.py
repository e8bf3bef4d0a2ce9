"""The HTTP API for backup and restore: `POST /elanus/<call>` for each method of `nodes.protocols.backup.Backups`.

Requests and responses are MessagePack, and each request is validated against the call's types before it runs. An error
has status 409 and carries its class names, most specific first, and its message.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.http.application import HttpRequest, HttpResponse
from elanus.http.headers import Headers
from elanus.model.errors import BadParameterError, CallerError
from elanus.nodes.protocols.backup import (
    BackupReceipt,
    Backups,
    ChunkRequest,
    FileCopy,
    NewFile,
    NewPart,
    Restoration,
    RestoreRequest,
)
from elanus.nodes.protocols.codec import encode_error
from elanus.quotas.rates import Quota
from elanus.wire.auth.authenticate import caller_of
from elanus.wire.dispatch import RpcDispatcher
from elanus.wire.rest.checked_members import CheckedMembers
from elanus.wire.rest.origin_check import OriginCheck
from elanus.wire.rpc_spec import Call, RequiredPrivilege, needs

PREFIX: Final = "/elanus/"
REFUSED: Final = 409
_HEADERS: Final[Headers] = ((b"content-type", b"application/msgpack"), (b"x-content-type-options", b"nosniff"))
_MEMBERS: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw])
_BACKUP: Final = needs("BackupStore")
_RESTORE: Final = needs("RestoreStore")


class _Path(NamedTuple):
    """A call's required privilege and the type of its only argument (None: no argument)."""

    need: RequiredPrivilege
    argument: Any


PATHS: Final[Mapping[str, _Path]] = {
    "take_moment": _Path(_BACKUP, None),
    "peek_moment": _Path(_BACKUP, bool),
    "keep_moment": _Path(_BACKUP, int),
    "end_moment": _Path(_BACKUP, int),
    "record_backup": _Path(_BACKUP, BackupReceipt),
    "read_piece": _Path(_BACKUP, ChunkRequest),
    "conditions": _Path(_BACKUP, None),
    "check_collection": _Path(_BACKUP, int),
    "begin_restore": _Path(_RESTORE, RestoreRequest),
    "keep_restore": _Path(_RESTORE, int),
    "end_restore": _Path(_RESTORE, int),
    "write_part": _Path(_RESTORE, NewPart),
    "write_file": _Path(_RESTORE, NewFile),
    "copy_file": _Path(_RESTORE, FileCopy),
    "finish_restore": _Path(_RESTORE, Restoration),
}
BACKUP_TARGETS: Final = frozenset(PREFIX + name for name in PATHS)


class BackupDispatcher:
    """Serves the backup and restore routes."""

    def __init__(self, runtime: Runtime, calls: RpcDispatcher, backups: Backups, allowed: frozenset[str]) -> None:
        """Create the dispatcher. `allowed` has the permitted web origins and host names; see `rest.origin_check`."""
        self._clock = runtime.clock
        self._calls = calls
        self._origins = OriginCheck(calls, allowed)
        self._rows = {name: _row(name, path, getattr(backups, name)) for name, path in PATHS.items()}

    async def respond(self, request: HttpRequest) -> HttpResponse:
        """Handle one request under `PREFIX`."""
        row = self._rows.get(request.target.removeprefix(PREFIX))
        if row is None or request.method != "POST":
            return HttpResponse(404, ((b"content-type", b"text/plain"),), b"404 page not found")
        try:
            if reason := await self._origins.find_refusal(dict(request.headers), request.peer):
                raise CallerError(reason)
            argument = row.decode(request.body, "")
            sender = caller_of(request.headers, request.peer, self._clock.monotonic_s())
            return HttpResponse(
                200, _HEADERS, row.encode(argument, await self._calls.handle_call(sender, row, argument))
            )
        except CallerError as error:
            return HttpResponse(403, _HEADERS, encode_error(error))
        except ElanusError as error:
            return HttpResponse(REFUSED, _HEADERS, encode_error(error))


def _row(name: str, path: _Path, method: Callable[..., Awaitable[Any]]) -> Call:
    """Wrap a backup method as a row of the RPC table."""
    decoder = msgspec.msgpack.Decoder(path.argument)
    accepted_names = getattr(path.argument, "__struct_encode_fields__", ())

    def decode(data: bytes, database: str) -> Any:
        try:
            argument = decoder.decode(data)
            if accepted_names:
                members = _MEMBERS.decode(data)
                unknown = {
                    key: msgspec.msgpack.decode(raw) for key, raw in members.items() if key not in accepted_names
                }
                CheckedMembers().rename(unknown, ())
            return argument
        except (msgspec.MsgspecError, RecursionError) as error:
            raise BadParameterError(f"{name}: {error}") from error

    async def handle(_: Any, request: Any) -> Any:
        return await (method() if path.argument is None else method(request))

    def encode(_: Any, reply: Any) -> bytes:
        return msgspec.msgpack.encode(reply)

    return Call(name, path.need, Quota.NONE, decode, handle, encode, mutates=path.need is _RESTORE)
