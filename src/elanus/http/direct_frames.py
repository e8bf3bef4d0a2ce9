"""The direct protocol: unary gRPC calls without HTTP/2, for clients that make one call at a time on a connection.

The client sends `GET /elanus/direct` with `Upgrade: elanus-direct/1`. Any response but 101 means that the server, or a
proxy before it, lacks the protocol. Then requests and responses alternate. Integers are little-endian.

    request     message size (4 bytes), head size (2), head, message
    response    size (4), gRPC status (1), message or error text

The head is the method's path and then one `name:value` header per line. A client cancels a call by disconnecting. A
server that is closing the connection sends the status `CLOSING` and ignores whatever follows, so a client that reads it
in place of a response can safely resend.

*Statements.* With `SLOT=` before the path, where SLOT is a decimal number below `STATEMENTS_MAX`, the request is not
run but prepared, and replaces the connection's statement in that slot. Later requests whose head is just SLOT run it,
and their message is its arguments. A server or a method without statements responds with UNIMPLEMENTED.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import Final

TARGET: Final = "/elanus/direct"
PROTOCOL: Final = "elanus-direct/1"
REQUEST: Final = Struct("<IH")
RESPONSE: Final = Struct("<IB")
CLOSING: Final = 255
STATEMENTS_MAX: Final = 256
SLOTS: Final = tuple(b"%d" % number for number in range(STATEMENTS_MAX))


def encode_head(path: str, headers: Iterable[tuple[str, str]]) -> bytes:
    """Encode the head of a request. The values must not contain line breaks."""
    return "\n".join((path, *map(":".join, headers))).encode()


def decode_head(head: bytes) -> tuple[bytes, tuple[tuple[bytes, bytes], ...]]:
    """Return the path and the headers of a request."""
    path, *lines = head.split(b"\n")
    return path, tuple((name.lower(), value) for name, _, value in (line.partition(b":") for line in lines))
