"""A minimal in-process S3 server behind a slow, shared and unreliable link.

It keeps objects in memory and supports what Elanus uses: atomic conditional puts, ranges, lists, multipart uploads and
part copies. Only the link is faulty, as configured by `SlowS3.limit`.
"""

from __future__ import annotations

import itertools
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape
from zlib import crc32

from elanus.objects.remote import Location

PIECE_BYTES = 64 * 1024
BUCKET = "far"


class Cut(Exception):
    """Raised to drop the connection."""


class SlowS3(ThreadingHTTPServer):
    """The server and its link, with traffic counters."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects: dict[str, bytes] = {}
        self.uploads: dict[str, dict[int, bytes]] = {}
        self.numbers = itertools.count(1)
        self.lock = threading.Lock()
        self.overwrites = False
        """Whether multipart uploads overwrite existing keys, as on some gateways."""
        self.on_cut: Callable[[], None] = lambda: None
        self.refusal: Callable[[BaseHTTPRequestHandler], tuple[int, str] | None] = lambda _: None
        """Returns the status and error code with which to refuse a request."""
        self.missing_body = "<Error><Code>NoSuchKey</Code></Error>"
        self.requests: list[str] = []
        self.sent_bytes = 0
        self.limit()

    def limit(self, *, bytes_per_s: float = 0.0, cut_bytes: int = 0, cuts: int = 1 << 30, silent: bool = False) -> None:
        """Limit all connections together to `bytes_per_s`, and cut each after `cut_bytes` of a body in either
        direction, up to `cuts` times. Zero means no limit. With `silent`, requests get no response.
        """
        self.bytes_per_s, self.cut_bytes, self.cuts, self.silent = bytes_per_s, cut_bytes, cuts, silent
        self._free_at_s = 0.0
        self.requests.clear()
        self.sent_bytes = 0

    def carry(self, size: int, carried: int) -> None:
        """Wait for this chunk's turn on the link; `carried` bytes of the same body were already sent."""
        if self.cut_bytes and self.cuts and carried + size > self.cut_bytes:
            self.cuts -= 1
            self.on_cut()
            raise Cut
        if self.bytes_per_s:
            with self.lock:
                self._free_at_s = due_s = max(self._free_at_s, time.monotonic()) + size / self.bytes_per_s
            time.sleep(max(0.0, due_s - time.monotonic()))

    @property
    def location(self) -> Location:
        """The location that Elanus connects to."""
        options = {"endpoint": f"http://127.0.0.1:{self.server_port}", "region": "us-east-1"}
        options |= {"access_key_id": "a", "secret_access_key": "b"}
        return Location(scheme="s3", bucket=BUCKET, prefix="p", options={**options, "client": {"allow_http": True}})


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: SlowS3

    def log_message(self, *_: object) -> None:
        """Suppress request logging."""

    def handle_one_request(self) -> None:
        try:
            super().handle_one_request()
        except Cut, OSError:
            self.close_connection = True

    def parse_request(self) -> bool:
        if not super().parse_request():
            return False
        if (refusal := self.server.refusal(self)) is None:
            return True
        status, code = refusal
        self._key()
        self._body()
        body = f'<?xml version="1.0"?>\n<Error><Code>{code}</Code><Message>The reason.</Message></Error>'
        if not code.isalpha():  # Not S3's kind of error: the whole body.
            body = code
        self._answer(status, b"" if self.command == "HEAD" else body.encode())
        return False

    def _key(self) -> tuple[str, dict[str, str]]:
        parts = urlsplit(self.path)
        request = {name: values[0] for name, values in parse_qs(parts.query, keep_blank_values=True).items()}
        self.server.requests.append(f"{self.command} {self.path}")
        while self.server.silent:
            time.sleep(0.01)
        return unquote(parts.path).removeprefix(f"/{BUCKET}").lstrip("/"), request

    def _body(self) -> bytes:
        chunks, left, carried = [], int(self.headers.get("Content-Length") or 0), 0
        while left:
            chunks.append(self.rfile.read(min(left, PIECE_BYTES)))
            if not chunks[-1]:
                raise Cut
            self.server.carry(len(chunks[-1]), carried)
            left, carried = left - len(chunks[-1]), carried + len(chunks[-1])
        return b"".join(chunks)

    def _answer(self, code: int, body: bytes = b"", size: int | None = None, **more: str) -> None:
        more = {"ETag": '"1"', "Last-Modified": formatdate(usegmt=True), **more}
        self.send_response(code)
        self.send_header("Content-Length", str(len(body) if size is None else size))
        for name, value in more.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        for start in range(0, len(body), PIECE_BYTES):
            chunk = body[start : start + PIECE_BYTES]
            self.server.carry(len(chunk), start)
            self.wfile.write(chunk)
            self.server.sent_bytes += len(chunk)

    def _take(self, key: str, content: bytes, *, overwrites: bool = False) -> None:
        """Store the object unless a precondition forbids it."""
        with self.server.lock:
            free = self.headers.get("If-None-Match") != "*" or overwrites or key not in self.server.objects
            if free:
                self.server.objects[key] = content
        self._answer(
            200 if free else 412, b"<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>"
        )

    def do_PUT(self) -> None:
        key, request = self._key()
        content = self._body()
        if "x-amz-copy-source" in self.headers:
            source = unquote(self.headers["x-amz-copy-source"]).lstrip("/").removeprefix(f"{BUCKET}/")
            content = self.server.objects[source]
        if "uploadId" not in request:
            return self._take(key, content)
        if (parts := self.server.uploads.get(request["uploadId"])) is None:
            return self._answer(404, b"<Error><Code>NoSuchUpload</Code></Error>")
        parts[int(request["partNumber"])] = content
        return self._answer(200, b"<CopyPartResult><ETag>1</ETag></CopyPartResult>")

    def do_POST(self) -> None:
        key, request = self._key()
        body = self._body().decode()
        if "uploadId" in request:
            parts = self.server.uploads.pop(request["uploadId"])
            return self._take(
                key, b"".join(parts[number] for number in sorted(parts)), overwrites=self.server.overwrites
            )
        if "delete" in request:
            names = re.findall(r"<Key>([^<]*)</Key>", body)
            for name in names:
                self.server.objects.pop(name, None)
            deleted = "".join(f"<Deleted><Key>{name}</Key></Deleted>" for name in names)
            return self._answer(200, f"<DeleteResult>{deleted}</DeleteResult>".encode())
        upload = str(next(self.server.numbers))
        self.server.uploads[upload] = {}
        words = f"<InitiateMultipartUploadResult><UploadId>{upload}</UploadId></InitiateMultipartUploadResult>"
        return self._answer(200, words.encode())

    def do_DELETE(self) -> None:
        key, request = self._key()
        if "uploadId" in request:
            self.server.uploads.pop(request["uploadId"], None)
        else:
            self.server.objects.pop(key, None)
        self._answer(204)

    def do_HEAD(self) -> None:
        key, _ = self._key()
        found = self.server.objects.get(key)
        self._answer(404) if found is None else self._answer(200, size=len(found))

    def do_GET(self) -> None:
        key, request = self._key()
        if "list-type" in request:
            return self._list(request)
        found = self.server.objects.get(key)
        if found is None:
            return self._answer(404, self.server.missing_body.replace("KEY", key).encode())
        tag = f'"{crc32(found)}"'
        if self.headers.get("If-Match", tag) != tag:
            return self._answer(412)
        requested = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if requested is None:
            return self._answer(200, found, ETag=tag)
        start, stop = int(requested[1]), min(len(found), int(requested[2] or len(found)) + 1)
        if start >= len(found):
            return self._answer(416)
        position = f"bytes {start}-{stop - 1}/{len(found)}"
        return self._answer(206, found[start:stop], ETag=tag, Content_Range=position)

    def _list(self, request: dict[str, str]) -> None:
        with self.server.lock:
            found = {key: len(content) for key, content in self.server.objects.items()}
        entries = "".join(
            f"<Contents><Key>{escape(key)}</Key><Size>{size}</Size><ETag>1</ETag>"
            "<LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
            for key, size in sorted(found.items())
            if key.startswith(request.get("prefix", ""))
        )
        self._answer(200, f"<ListBucketResult><IsTruncated>false</IsTruncated>{entries}</ListBucketResult>".encode())


@contextmanager
def slow_s3() -> Iterator[SlowS3]:
    """Run the server for the duration of the block."""
    server = SlowS3()
    thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
    thread.start()
    try:
        yield server
    finally:
        server.silent = False
        server.shutdown()
        server.server_close()
