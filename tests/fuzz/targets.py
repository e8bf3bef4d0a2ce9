"""The parsers that `parsers.py` fuzzes, each with valid inputs to start from."""

from __future__ import annotations

import asyncio
import json
import socket
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from elanus.base.errors import ElanusError
from elanus.expr import parse_filter
from elanus.expr.operators import geometry
from elanus.http import direct_frames, frames
from elanus.http.application import HttpRequest, HttpResponse, Method, Site
from elanus.http.server import Server
from elanus.index import file as index_file
from elanus.meta import records
from elanus.meta.backup_manifest import BackupManifest, decode_backup_manifest, encode_backup_manifest
from elanus.model.channel import ORIGIN
from elanus.model.columns import STRING, Batch, Column, FewStrings
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import FileRef, Manifest, SegmentEntry
from elanus.model.types import DataType, Metric
from elanus.model.wal_records import WriteRecord
from elanus.text.patterns import compiled_pattern
from elanus.wal.compact_records import encode_compact
from elanus.wal.records import decode_record, encode_record, peek_record
from elanus.wire.rest.parse_body import body_of
from elanus.wire.rest.paths import PATHS
from tests.fuzz.rest_requests import RestRequests
from tests.fuzz.values import GEOMETRIES, SCALARS, Values

_KINDS = {one.name.lower(): one for one in DataType}
_FIELDS = [{"fieldName": f"f{kind}", "dataType": kind, "elementDataType": "Int64"} for kind in SCALARS]
_SCHEMA = CollectionSchema(
    name="c",
    fields=(
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        *(
            FieldSchema(
                number,
                f"f{kind}",
                _KINDS[kind.lower()],
                element_type=DataType.INT64 if kind == "Array" else DataType.NONE,
                type_params={"enable_analyzer": "true", "enable_match": "true"} if kind == "VarChar" else {},
            )
            for number, kind in enumerate(SCALARS, 101)
        ),
    ),
)
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_UPGRADE = (
    f"GET {direct_frames.TARGET} HTTP/1.1\r\nhost: x\r\n"
    f"connection: upgrade\r\nupgrade: {direct_frames.PROTOCOL}\r\n\r\n"
).encode()
_LOOP_STEPS = 6


class Target(NamedTuple):
    """A parser, and a function that returns valid inputs."""

    parse: Callable[[bytes], object]
    seeds: Callable[[], Iterable[bytes]]

    def run(self, data: bytes) -> None:
        with suppress(ElanusError):
            self.parse(data)


def _filters() -> Iterable[bytes]:
    values = Values(0)
    return (values.filter(_FIELDS).encode()[:300] for _ in range(100))


def _rest_body(data: bytes) -> object:
    """Parse a path, a line break and a body."""
    path, _, body = data.partition(b"\n")
    return body_of(PATHS.get(path.decode("latin-1"), PATHS["entities/search"])[0], body)


def _rest_bodies() -> Iterable[bytes]:
    requests = RestRequests(Values(0))
    for _ in range(100):
        path, _, body = requests.next()
        requests.succeeded(path, body)
        if len(seed := f"{path}\n{json.dumps(body)}".encode()) < 2000:
            yield seed


async def _respond(request: HttpRequest) -> HttpResponse:
    return HttpResponse(200, (), request.body)


async def _echo(message: bytes, call: object) -> bytes:
    return message


@cache
def _loop() -> asyncio.AbstractEventLoop:
    return asyncio.new_event_loop()


async def _serve(*reads: bytes) -> bytes:
    """Feed one connection of a server with each of `reads`, and return its output. Raise what the server reports."""
    faults: list[BaseException] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: faults.append(context.get("exception") or AssertionError(context)))
    server = Server(Site({b"/echo": Method(_echo)}, _respond), report=faults.append)
    client, accepted = socket.socketpair()
    with client:
        client.setblocking(False)
        transport, _ = await loop.connect_accepted_socket(lambda: server._connected(None), accepted)
        output = b""
        for data in reads:
            with suppress(ConnectionError, BlockingIOError):
                client.sendall(data)
                for _ in range(_LOOP_STEPS):
                    await asyncio.sleep(0)
                output += client.recv(1 << 16)
        transport.abort()
        await asyncio.sleep(0)
    if faults:
        raise faults[0]
    return output


def _direct_frames(data: bytes) -> bytes:
    """Upgrade a connection, and send the input in two parts. Its first byte is the size of the first."""
    cut = 1 + sum(data[:1])
    output = _loop().run_until_complete(_serve(_UPGRADE, data[1:cut], data[cut:]))
    assert output.startswith(b"HTTP/1.1 101")
    return output


def _direct_requests() -> Iterable[bytes]:
    head = direct_frames.encode_head("/echo", [("dbname", "default")])
    request = direct_frames.REQUEST.pack(4, len(head)) + head + b"body"
    return (b"\3" + request, bytes([len(request)]) + 2 * request)


def _http2_frames() -> Iterable[bytes]:
    settings = frames.frame(frames.SETTINGS, 0, 0, b"\0\4\0\0\xff\xff")
    post = b"\x83\x86\x84\x41\x01x"  # HPACK: POST, http, /, and the authority x
    yield settings + frames.frame(frames.HEADERS, 4, 1, post) + frames.frame(frames.DATA, 1, 1, b"body")
    yield settings + frames.frame(frames.HEADERS, 1, 1, post[:2]) + frames.frame(frames.CONTINUATION, 4, 1, post[2:])
    yield settings + frames.frame(frames.PING, 0, 0, bytes(8)) + frames.window(0, 9)


def _wal_records() -> Iterable[bytes]:
    keys = Column(np.arange(2))
    columns = {
        100: keys,
        101: Column(np.ones((2, 2), np.float32)),
        102: Column(pa.array(["a", "b"], pa.large_string())),
    }
    yield encode_record(WriteRecord("v0", 7, 1, Batch(2, columns), np.zeros(2, np.int64), keys)).to_pybytes()
    columns[102] = FewStrings([b"a", b"b"], STRING, np.array([True, False]))
    yield encode_compact(WriteRecord("v0", 7, 1, Batch(2, columns), np.zeros(2, np.int64), keys)) or b""


def _manifests() -> Iterable[bytes]:
    file = FileRef("collection/1/v0/segments/2-a/scalars.parquet", 10, 5)
    entry = SegmentEntry(2, 3, 10, 0, ORIGIN, 1, 2, file, {101: file})
    yield records.encode(Manifest("v0", 1, 1, "a", 1, segments=(entry,)))


def _index_trailer(text: bytes) -> object:
    """Read a file with this trailer and a correct checksum, which random bytes would never have."""
    footer = index_file.FOOTER.pack(len(text), zlib.crc32(text), index_file.MAGIC)
    data = memoryview(bytes(256) + text + footer)
    trailer = index_file.read_trailer(data)
    return [index_file.read_array(data, trailer, name) for name in trailer.sections]


def _index_trailers() -> Iterable[bytes]:
    trailer = index_file.Trailer("HNSW", Metric.L2, 4, 2, {"M": 8})
    yield bytes(index_file.write_arrays({"rows": np.arange(4)}, trailer)[-1])[: -index_file.FOOTER.size]


def _geometry(data: bytes) -> object:
    """Accept WKB as an insert does; what is accepted must be filtered and returned."""
    stored = geometry.from_bytes(pa.array([data], pa.large_binary()), None).values
    shapes = geometry.Shapes.of(stored)
    tests = [
        geometry.SpatialRelation(relation, geometry.shape_of("LINESTRING(0 0,2 2)")) for relation in geometry.SPATIAL
    ]
    return geometry.to_texts(stored), [test.matches(shapes) for test in (*tests, geometry.WithinDistance(0, 0, 9))]


def _geometries() -> Iterable[bytes]:
    return geometry.from_texts(pa.array(GEOMETRIES[4:11], pa.large_string()), None).values.to_pylist()


TARGETS = {
    "filter": Target(lambda data: parse_filter(data.decode(errors="replace"), _SCHEMA), _filters),
    "rest_body": Target(_rest_body, _rest_bodies),
    "http2": Target(lambda data: _loop().run_until_complete(_serve(_PREFACE + data)), _http2_frames),
    "direct": Target(_direct_frames, _direct_requests),
    "wal_record": Target(decode_record, _wal_records),
    "wal_record_head": Target(lambda data: peek_record(memoryview(data)), _wal_records),
    "manifest": Target(lambda data: records.decode(Manifest, data, "manifest"), _manifests),
    "index_file": Target(_index_trailer, _index_trailers),
    "backup": Target(
        lambda data: decode_backup_manifest(data, "backup").files,
        lambda: [encode_backup_manifest(BackupManifest(timestamp=1))],
    ),
    "geometry": Target(_geometry, _geometries),
    "pattern": Target(lambda data: compiled_pattern(data.decode(errors="replace")), lambda: [rb"(?i)(a{9}[^)]|\pL)+"]),
}
