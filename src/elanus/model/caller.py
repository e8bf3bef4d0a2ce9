"""The identity and connection context of a request's sender."""

from __future__ import annotations

from math import inf

import msgspec


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """Built from the headers at the RPC boundary and passed along with the request.

    `database` is the connection's default, for requests that name none. `authorization` is the raw header and must
    never appear in logs or messages. `certificate` is the subject of a verified client certificate. `deadline_s` is on
    the monotonic clock. `traceparent` and `tracestate` are the W3C trace context headers, as sent.
    """

    database: str = ""
    authorization: str = ""
    address: str = ""
    certificate: str = ""
    deadline_s: float = inf
    traceparent: str = ""
    tracestate: str = ""
    connection_id: int = 0
    """Tells apart the connections that have one address, as those of a Unix socket do."""
    overlooks_refusals: bool = False
    """Whether its SDK takes a read's response with code 8 for an empty result, as that for Node.js does."""

    def __repr__(self) -> str:
        return f"Caller({self.address!r})"
