"""Invalid backup and restore requests over HTTP get a clear error and have no effect."""

from __future__ import annotations

from typing import Any

import msgspec

from elanus.base.errors import ElanusError
from elanus.http.application import HttpRequest, HttpResponse, Peer
from elanus.model.errors import BadParameterError, CallerError
from elanus.model.segment import FileRef
from elanus.nodes.protocols.backup import (
    ChunkRequest,
    LetGoError,
    NewCollection,
    NewFile,
    PinnedBackupPoint,
    RestoreDraft,
    RestoreRequest,
)
from elanus.nodes.protocols.codec import decode_error
from elanus.objects.checksums import checksum
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import Options, World, play
from elanus.wire.serving.backup_http import PATHS, BackupDispatcher
from tests.backup.backup_worlds import server_of
from tests.support.plain_wire import make_dispatcher


def test_invalid_requests_are_rejected() -> None:
    async def scenario(world: World) -> None:
        process = world.process
        calls = make_dispatcher(world.proxy, process.runtime, report=unexpected)
        front = BackupDispatcher(process.runtime, calls, server_of(world), frozenset())

        async def call(name: str, argument: Any, method: str = "POST", **headers: str) -> HttpResponse:
            body = argument if isinstance(argument, bytes) else msgspec.msgpack.encode(argument)
            sent = tuple((key.encode(), value.encode()) for key, value in {"host": "localhost", **headers}.items())
            return await front.respond(HttpRequest(method, f"/elanus/{name}", sent, body, Peer("127.0.0.1:9")))

        async def refused(kind: type[ElanusError], name: str, argument: Any, **headers: str) -> None:
            response = await call(name, argument, **headers)
            assert response.status in (403, 409)
            assert isinstance(decode_error(response.body), kind), decode_error(response.body)

        await Client(world).create()
        await Client(world).insert(rows(range(3)))
        assert (await call("take_everything", None)).status == 404
        assert (await call("take_moment", None, "GET")).status == 404
        for name, path in PATHS.items():
            if path.argument is not None:
                for garbage in (b"", b"\xc1", b"\x91" * 5000, msgspec.msgpack.encode("x"), b"{}"):
                    await refused(BadParameterError, name, garbage)
        await refused(CallerError, "take_moment", None, origin="https://elsewhere.example")
        moment = msgspec.msgpack.decode((await call("take_moment", None)).body, type=PinnedBackupPoint)
        for key in ("cluster", "wal/a", "collection/../../etc/passwd", "collection/a b"):
            chunk = ChunkRequest(moment_id=moment.moment_id, key=key, offset=0, length=9)
            await refused(BadParameterError, "read_piece", chunk)
        await refused(LetGoError, "read_piece", ChunkRequest(moment_id=5, key=moment.file.key, offset=0, length=9))
        requested = RestoreRequest(
            collections=(NewCollection(database="default", name="d", shard_count=1),), id_count=3
        )
        await refused(BadParameterError, "begin_restore", msgspec.structs.replace(requested, id_count=-1))
        draft = msgspec.msgpack.decode((await call("begin_restore", requested)).body, type=RestoreDraft)
        (position,) = draft.places
        for key, data in ((f"collection/{position.collection_id}/x/a.b", b"other"), ("collection/7/x/a.b", b"bytes")):
            file = FileRef(key, 5, checksum(b"bytes"))
            await refused(BadParameterError, "write_file", NewFile(restore_id=draft.restore_id, file=file, data=data))
        assert (await call("end_restore", draft.restore_id)).status == 200
        await refused(LetGoError, "keep_restore", draft.restore_id)

    play(scenario, Options())


def unexpected(error: BaseException) -> None:
    raise AssertionError("a call failed in a way that nobody foresees") from error
