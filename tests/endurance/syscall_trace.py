"""Parses a server's strace output: what it received, sent, wrote and synced, and when.

`strace -ff` writes one file per thread, so lines are never interleaved. HTTP/2 frames are reassembled from the socket
traffic, which gives for each call (connection, stream) when its request was complete and when its response began.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

CALLS = "fsync,fdatasync,read,write,writev,pwrite64"
_SOCKET = "socket:"
FLAGS = ("-ff", "-D", "-ttt", "-T", "-y", "-xx", "-s", "262144", "-e", f"trace={CALLS}", "-e", "signal=none")

_LINE = re.compile(
    r"^(?P<at>\d+\.\d+) (?P<name>\w+)\((?P<fd>\d+)<(?P<path>.*?)>(?P<rest>.*) = (?P<result>-?\d+).*?<(?P<took>[\d.]+)>$"
)
_BYTES = re.compile(r'"((?:\\x[0-9a-f]{2})*)"')
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS = 0, 1
_END_STREAM = 1


@dataclass(frozen=True, order=True)
class Event:
    """A successful system call, with times in seconds since the epoch."""

    began_s: float
    ended_s: float
    name: str
    path: str
    data: bytes
    """The bytes transferred over a socket."""


@dataclass
class Stream:
    """One direction of one connection, as frames."""

    pending: bytes = b""

    def frames(self, data: bytes) -> Iterator[tuple[int, int, int]]:
        """Yield the type, flags and stream of every frame that `data` completes."""
        self.pending += data
        if self.pending.startswith(_PREFACE):
            self.pending = self.pending[len(_PREFACE) :]
        while len(self.pending) >= 9:
            length = int.from_bytes(self.pending[:3], "big")
            if len(self.pending) < 9 + length:
                return
            yield self.pending[3], self.pending[4], int.from_bytes(self.pending[5:9], "big") & 0x7FFFFFFF
            self.pending = self.pending[9 + length :]


@dataclass
class Trace:
    """A parsed trace. A call is identified by its socket and its stream."""

    requests: dict[tuple[str, int], float] = field(default_factory=dict)
    responses: dict[tuple[str, int], float] = field(default_factory=dict)
    syncs: list[Event] = field(default_factory=list)
    writes: list[Event] = field(default_factory=list)


def events(directory: Path) -> list[Event]:
    """Return every successful system call of every thread, in time order."""
    found = []
    for file in sorted(directory.iterdir()):
        for line in file.read_text(errors="replace").splitlines():
            match = _LINE.match(line)
            if match is None or int(match["result"]) < 0:
                continue
            path = unhexed(match["path"])
            is_socket = path.startswith(_SOCKET)
            if match["name"] == "read" and not is_socket:
                continue
            began, result = float(match["at"]), int(match["result"])
            parts = _BYTES.findall(match["rest"]) if is_socket else ()
            data = b"".join(bytes.fromhex(part.replace("\\x", "")) for part in parts)
            found.append(Event(began, began + float(match["took"]), match["name"], path, data[:result]))
    return sorted(found)


def unhexed(path: str) -> str:
    """Decode a hex-escaped path."""
    return bytes.fromhex(path.replace("\\x", "")).decode() if path.startswith("\\x") else path


def read(directory: Path) -> Trace:
    """Parse the trace in `directory`."""
    trace = Trace()
    incoming: dict[str, Stream] = {}
    outgoing: dict[str, Stream] = {}
    for event in events(directory):
        if event.name in ("fsync", "fdatasync"):
            trace.syncs.append(event)
        elif not event.path.startswith(_SOCKET):
            trace.writes.append(event)
        elif event.name == "read":
            for kind, flags, stream in incoming.setdefault(event.path, Stream()).frames(event.data):
                if kind in (_DATA, _HEADERS) and flags & _END_STREAM:
                    trace.requests[event.path, stream] = event.ended_s
        else:
            for kind, _, stream in outgoing.setdefault(event.path, Stream()).frames(event.data):
                if kind == _HEADERS:
                    trace.responses.setdefault((event.path, stream), event.began_s)
    return trace
