"""Parses documents in a subprocess, so that a file which crashes a parser or never lets it finish costs only itself."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from subprocess import Popen
from typing import Final, Self

import msgspec

from elanus.base.limits import MIB
from elanus.base.process.blocking_rpc import BlockingRpcSubprocess
from elanus.base.process.memory_usage import anonymous_bytes
from elanus.base.process.parent_death import end_with_parent
from elanus.base.process.subprocess_rpc import CompanionError, serve_requests
from elanus.exchange.documents.extraction import check_file, read_document
from elanus.exchange.documents.sections import Document, normalize
from elanus.exchange.errors import UnreadableError
from elanus.exchange.readers.text_encodings import EncodingFault, UndecodableError

MEMORY_BYTES_MAX: Final = 1024 * MIB
PARSE_S_BASE: Final = 30.0
PARSE_S_PER_MIB: Final = 10.0
PARSE_S_MAX: Final = 300.0
SAMPLE_FILES: Final = 32
_SAMPLE_LINES_PER_FILE: Final = 200
_SAMPLE_LINE_CHARACTERS_MAX: Final = 1000
_CACHED_LINES_MAX: Final = 100_000
_POLL_S: Final = 0.02
_REQUEST: Final = msgspec.msgpack.Decoder(tuple[bytes, str])
_RESPONSE: Final = msgspec.msgpack.Decoder(Document | EncodingFault | str)
"""A document, or why it cannot be read."""


class DocumentParser:
    """Reads documents within limits on memory and time. The subprocess starts with the first one."""

    def __init__(self, encoding: str) -> None:
        self._encoding = encoding
        self._rpc = BlockingRpcSubprocess("the document parser", f"import {__name__}; {__name__}.serve()")
        self._caller = ThreadPoolExecutor(1, "elanus-parse")
        self._process: Popen[bytes] | None = None
        self._sampled: dict[Path, tuple[int, Document | EncodingFault | str]] = {}
        """What `sample_texts` has parsed, with each file's time of modification in nanoseconds."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()
        self._caller.shutdown()

    def read(self, path: Path) -> Document:
        """Like `read_document`."""
        modified_ns, outcome = self._sampled.pop(path, (0, None))
        if outcome is None or modified_ns != _modified_ns(path):
            outcome = self._parse(path)
        return _unwrap(outcome)

    def read_as(self, path: Path, encoding: str) -> Document:
        """Like `read`, in another encoding."""
        return _unwrap(self._parse(path, encoding))

    def sample_texts(self, paths: Sequence[Path]) -> list[str]:
        """Return lines from all over the documents. `read` does not parse those again that fit into a cache."""
        texts = []
        line_count = 0
        for path in paths[:: len(paths) // SAMPLE_FILES + 1]:
            modified_ns = _modified_ns(path)
            outcome = self._parse(path)
            sections = outcome.sections if isinstance(outcome, Document) else []
            lines = [line.text for section in sections for line in section.lines]
            line_count += len(lines)
            if line_count <= _CACHED_LINES_MAX or not lines:
                self._sampled[path] = modified_ns, outcome
            lines = list(filter(None, lines))
            texts += [line[:_SAMPLE_LINE_CHARACTERS_MAX] for line in lines[:: len(lines) // _SAMPLE_LINES_PER_FILE + 1]]
        return texts

    def _parse(self, path: Path, encoding: str = "") -> Document | EncodingFault | str:
        try:
            size_bytes = check_file(path)
        except UnreadableError as error:
            return error.message
        self._process = self._process or self._rpc.start().result()
        request = msgspec.msgpack.encode((os.fsencode(path.absolute()), encoding or self._encoding))
        response = self._caller.submit(self._rpc.call, request)
        limit_s = min(PARSE_S_MAX, PARSE_S_BASE + PARSE_S_PER_MIB * size_bytes / MIB)
        excess = _watch(self._process, response, limit_s)
        if not excess:
            with suppress(CompanionError):
                outcome: Document | EncodingFault | str = _RESPONSE.decode(response.result())
                return outcome
        self._stop()
        wait([response])
        return f"{excess or 'it crashes the parser'}; it may be damaged, or need splitting"

    def _stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            with suppress(OSError), self._process:  # Leaving closes its pipes, and waits for it.
                self._process = None


def _unwrap(outcome: Document | EncodingFault | str) -> Document:
    if isinstance(outcome, Document):
        return outcome
    raise UndecodableError(outcome) if isinstance(outcome, EncodingFault) else UnreadableError(outcome)


def _watch(process: Popen[bytes], response: Future[bytes], limit_s: float) -> str:
    """Wait for the response and return "", or return the limit that the process has exceeded."""
    deadline_s = time.monotonic() + limit_s
    while not wait([response], _POLL_S).done:
        if anonymous_bytes(process.pid) > MEMORY_BYTES_MAX:
            return f"parsing it takes more than {MEMORY_BYTES_MAX // MIB:,} MiB of memory"
        if time.monotonic() > deadline_s:
            return f"parsing it takes more than {limit_s:.0f} s"
    return ""


def _modified_ns(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return 0


def serve() -> None:
    """Run the subprocess."""
    end_with_parent(signal.SIGTERM)()
    serve_requests(_respond)


def _respond(request: bytes) -> bytes:
    if not request:
        return b""
    path, encoding = _REQUEST.decode(request)
    try:
        return msgspec.msgpack.encode(read_document(Path(os.fsdecode(path)), encoding))
    except UndecodableError as error:
        return msgspec.msgpack.encode(error.fault)
    except UnreadableError as error:
        return msgspec.msgpack.encode(normalize(str(error.message)))
