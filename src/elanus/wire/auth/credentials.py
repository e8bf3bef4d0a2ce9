"""Extracts the caller's credentials, database and deadline from request headers."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from elanus.http.application import Peer
from elanus.http.grpc import seconds_of
from elanus.model.caller import Caller


def caller_of(headers: Iterable[tuple[bytes, bytes]], peer: Peer, now_s: float) -> Caller:
    """Return the caller of a gRPC request. `now_s` is the monotonic time from which its timeout counts."""
    database = authorization = b""
    deadline_s = inf
    for name, value in headers:
        if name == b"dbname":
            database = value
        elif name == b"authorization":
            authorization = value
        elif name == b"grpc-timeout":
            deadline_s = now_s + (seconds_of(value) or inf)
    return Caller(
        database=database.decode("latin-1"),
        authorization=authorization.decode("latin-1"),
        address=peer.address,
        certificate=peer.subject,
        deadline_s=deadline_s,
    )
