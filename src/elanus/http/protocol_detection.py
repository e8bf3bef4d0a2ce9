"""Detects the HTTP version of a new connection from its first bytes."""

from __future__ import annotations

import asyncio
from typing import cast

from elanus.http.application import Peer
from elanus.http.certificate_subject import subject_of
from elanus.http.frames import PREFACE
from elanus.http.http1 import Http1Connection
from elanus.http.http2 import Http2Connection
from elanus.http.limits import GREETING_S_MAX
from elanus.http.server_state import ServerState
from elanus.http.unix_buffers import enlarge_buffers


class ProtocolDetector(asyncio.Protocol):
    """The initial protocol of a connection, which hands it over to `Http2Connection` or `Http1Connection`."""

    def __init__(self, host: ServerState) -> None:
        self._host = host
        self._data = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        if not isinstance(transport.get_extra_info("peername"), tuple) and (own := transport.get_extra_info("socket")):
            enlarge_buffers(own)
        self._timer = self._host.loop.call_later(GREETING_S_MAX, self._transport.abort)
        self._host.begin_handshake(self)

    def data_received(self, data: bytes) -> None:
        """Switch protocols once the bytes either match or rule out the HTTP/2 preface."""
        self._data += data
        is_http2 = self._data.startswith(PREFACE)
        if not is_http2 and PREFACE.startswith(self._data):
            return
        self._timer.cancel()
        self._host.ended(self)
        kind = Http2Connection if is_http2 else Http1Connection
        connection = kind(self._host, self._transport, _peer_of(self._transport))
        self._host.began(connection)
        self._transport.set_protocol(connection)
        rest = self._data.removeprefix(PREFACE) if is_http2 else self._data
        if rest:
            connection.data_received(rest)

    def connection_lost(self, error: Exception | None) -> None:
        self._timer.cancel()
        self._host.ended(self)

    def has_request(self) -> bool:
        return False

    def retire(self) -> None:
        """Close at once, since there is no request yet."""
        self._transport.close()

    def cut(self) -> None:
        """Abort the connection."""
        self._transport.abort()


def _peer_of(transport: asyncio.Transport) -> Peer:
    name = transport.get_extra_info("peername")
    address = f"{name[0]}:{name[1]}" if isinstance(name, tuple) else "unix:"
    is_encrypted = transport.get_extra_info("ssl_object") is not None
    certificate = transport.get_extra_info("peercert")
    return Peer(address, is_encrypted, certificate or None, subject_of(certificate) if certificate else "")
