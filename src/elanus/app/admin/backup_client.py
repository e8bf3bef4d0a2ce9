"""The HTTP client for a server's backup API (`wire.serving.backup_http`).

A server is identified by its URI, or by its data directory, which is then served for the life of this process
(`embedded`). Every call is idempotent, so calls are retried for up to `RETRY_DEADLINE_S` across server restarts and
broken connections.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final, cast

import msgspec

from elanus.app.server_location import RETRY_DEADLINE_S, PlaceError, parse_endpoint
from elanus.base.errors import ElanusError, is_transient
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.retry import retry
from elanus.base.runtime.thread_pools import ThreadPool
from elanus.client.endpoint import TlsSettings
from elanus.client.route_client import RouteClient
from elanus.meta.backup_manifest import BackupManifest
from elanus.model.health import Condition
from elanus.nodes.protocols.backup import (
    BackupReceipt,
    ChunkRequest,
    FileCopy,
    NewFile,
    NewPart,
    PinnedBackupPoint,
    Restoration,
    RestoreDraft,
    RestoreRequest,
)
from elanus.nodes.protocols.codec import decode_error
from elanus.nodes.protocols.health import CollectionCheck
from elanus.nodes.protocols.transport import NotOfferedError
from elanus.wire.serving.backup_http import PREFIX, REFUSED

CALLS_AT_ONCE: Final = 32
PAUSE_S: Final = 0.2
PAUSE_S_MAX: Final = 2.0
IDLE_S_MAX: Final = 900.0
"""Socket timeout. It is long because capturing a backup point flushes first."""
_MSGPACK: Final = "application/msgpack"
_OK: Final = 200
_FORBIDDEN: Final = 403
_NOT_FOUND: Final = 404
_TOO_LARGE: Final = 413
_OPTIONAL_CALLS: Final = ("record_backup", "copy_file", "peek_moment")
"""Servers of earlier releases lack these, which raises NotOfferedError."""


class BackupClient:
    """Implements `nodes.protocols.backup.Backups` over HTTP."""

    def __init__(
        self,
        runtime: Runtime,
        address: str,
        token: str,
        retry_timeout_s: float = RETRY_DEADLINE_S,
        *,
        tls: TlsSettings | None = None,
    ) -> None:
        """`token` is `USER:PASSWORD`, or empty for a server without authentication."""
        self._runtime = runtime
        self._address = address
        self._threads = ThreadPool("backup", CALLS_AT_ONCE)
        self._retry_deadline_s = retry_timeout_s
        self._routes = RouteClient(parse_endpoint(address, token, tls), IDLE_S_MAX)

    async def take_moment(self) -> PinnedBackupPoint:
        return await self._call("take_moment", None, PinnedBackupPoint)

    async def peek_moment(self, with_file_resources: bool) -> BackupManifest | None:
        return await self._call("peek_moment", with_file_resources, cast("type[BackupManifest]", BackupManifest | None))

    async def keep_moment(self, moment_id: int) -> None:
        await self._call("keep_moment", moment_id, type(None))

    async def end_moment(self, moment_id: int) -> None:
        await self._call("end_moment", moment_id, type(None))

    async def record_backup(self, receipt: BackupReceipt) -> None:
        await self._call("record_backup", receipt, type(None))

    async def read_piece(self, request: ChunkRequest) -> bytes:
        return await self._call("read_piece", request, bytes)

    async def begin_restore(self, request: RestoreRequest) -> RestoreDraft:
        return await self._call("begin_restore", request, RestoreDraft)

    async def keep_restore(self, restore_id: int) -> tuple[int, ...]:
        return await self._call("keep_restore", restore_id, tuple[int, ...])

    async def end_restore(self, restore_id: int) -> None:
        await self._call("end_restore", restore_id, type(None))

    async def write_part(self, request: NewPart) -> str:
        return await self._call("write_part", request, str)

    async def write_file(self, request: NewFile) -> None:
        await self._call("write_file", request, type(None))

    async def copy_file(self, request: FileCopy) -> bool:
        return await self._call("copy_file", request, bool)

    async def finish_restore(self, request: Restoration) -> None:
        await self._call("finish_restore", request, type(None))

    async def conditions(self) -> tuple[Condition, ...]:
        return await self._call("conditions", None, tuple[Condition, ...])

    async def check_collection(self, after_id: int) -> CollectionCheck | None:
        return await self._call("check_collection", after_id, cast("type[CollectionCheck]", CollectionCheck | None))

    # --- calls ------------------------------------------------------------------------------------------------------
    async def _call[T](self, name: str, argument: Any, kind: type[T]) -> T:
        """Make a call, retrying transient errors. Raises UnavailableError if no server responds for
        `RETRY_DEADLINE_S`."""

        def is_retryable(error: ElanusError) -> bool:
            is_missing = isinstance(error, NotOfferedError) and name in _OPTIONAL_CALLS
            return is_transient(error) and not is_missing

        clock = self._runtime.clock
        reply = await retry(
            clock,
            partial(self._threads.run, self._request, name, msgspec.msgpack.encode(argument)),
            Backoff(self._runtime.random, PAUSE_S, PAUSE_S_MAX),
            on=ElanusError,
            only_if=is_retryable,
            deadline_s=clock.monotonic_s() + self._retry_deadline_s,
        )
        return msgspec.msgpack.decode(reply, type=kind)

    def _request(self, name: str, body: bytes) -> bytes:
        """Make one blocking attempt."""
        status, content_type, data = self._routes.post(PREFIX + name, body, {"Content-Type": _MSGPACK})
        if status == _OK:
            return data
        if status in (REFUSED, _FORBIDDEN) and content_type == _MSGPACK:
            raise decode_error(data)
        if status == _NOT_FOUND and name in _OPTIONAL_CALLS:
            raise NotOfferedError(f"{self._address} does not offer {name}")
        if status == _TOO_LARGE:
            raise PlaceError(f"{len(body)} bytes is too large for one request: restore fewer collections at once")
        raise PlaceError(
            f"{self._address} offers no backups (status {status}): it is not an Elanus server, or it is too old"
        )

    def close(self) -> None:
        """Close the pooled connections."""
        self._routes.close()
        self._threads.close()
