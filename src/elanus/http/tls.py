"""A TLS layer between a connection's transport and its protocol.

The event loop's own TLS support is not used because it drops the alert that tells a client why its certificate was
rejected, keeps a 256 KiB buffer for every connection even when idle, and silently disconnects plaintext clients.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from typing import Any, Final, cast

from elanus.http.limits import GREETING_S_MAX
from elanus.http.server_state import ServerState

FAREWELL_S_MAX: Final = 2.0
"""How long a rejected client has to read the reason."""
_PROTOCOLS: Final = ("h2", "http/1.1")
_HANDSHAKE: Final = 0x16
"""The first byte of a TLS handshake, which no HTTP request starts with."""
_RECORD_BYTES_MAX: Final = 16 * 1024
_PLAIN_TEXT: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n"
    b"this port takes TLS alone: use https://\n"
)
"""Also sent to HTTP/2 clients: it makes gRPC clients fail at once, whereas a clean close makes them keep retrying."""


def serving_context(certificate: str, key: str, authority: str) -> ssl.SSLContext:
    """Create a server TLS context from PEM file paths.

    With `authority`, a CA file, clients must present a certificate that it signed. Raises OSError, which includes
    `ssl.SSLError`, if the files cannot be used.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(list(_PROTOCOLS))
    context.load_cert_chain(certificate, key, password=lambda: "")  # never prompt for a passphrase
    if authority:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(authority)
    return context


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """The protocol of the raw transport and the transport of the protocol `above`.

    `above` is told of the connection once the handshake is complete.
    """

    def __init__(self, host: ServerState, context: ssl.SSLContext, above: asyncio.Protocol) -> None:
        super().__init__()
        self._host = host
        self._above = above
        self._received, self._unsent = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._received, self._unsent, server_side=True)
        self._has_received = False
        self._is_refused = False
        self._is_open = False
        """Whether the handshake is done."""
        self._outlasts: bool | None = None
        """Whether to stay open for a response after the client half-closes; None until it does."""

    # --- the protocol below -----------------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._below = cast("asyncio.Transport", transport)
        self._timer = self._host.loop.call_later(GREETING_S_MAX, self._below.abort)
        self._host.begin_handshake(self)

    def data_received(self, data: bytes) -> None:
        """Advance the handshake or decrypt the data. Plaintext clients are rejected."""
        if self._is_refused:
            return
        if not self._has_received and data[0] != _HANDSHAKE:
            self._refuse(_PLAIN_TEXT)
            return
        self._has_received = True
        self._received.write(data)
        if self._is_open or self._handshake():
            self._read()

    def eof_received(self) -> bool:
        """Pass the client's half-close on to the protocol above, once."""
        if self._outlasts is None:
            self._outlasts = self._is_open and bool(self._above.eof_received())
        return self._outlasts

    def connection_lost(self, error: Exception | None) -> None:
        self._timer.cancel()
        if self._is_open:
            self._above.connection_lost(error)
        else:
            self._host.ended(self)

    def pause_writing(self) -> None:
        if self._is_open:
            self._above.pause_writing()

    def resume_writing(self) -> None:
        if self._is_open:
            self._above.resume_writing()

    def _handshake(self) -> bool:
        """Advance the handshake; return whether it is complete."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return False
        except ssl.SSLError:
            self._refuse(self._unsent.read())
            return False
        self._flush()
        self._timer.cancel()
        self._host.ended(self)
        self._is_open = True
        self._above.connection_made(self)
        return True

    def _refuse(self, reason: bytes) -> None:
        """Send `reason` and close. Input is still read and discarded, since a reset could make the client lose it."""
        self._is_refused = True
        self._below.write(reason)
        self._below.write_eof()
        self._timer.cancel()
        self._timer = self._host.loop.call_later(FAREWELL_S_MAX, self._below.abort)

    def _read(self) -> None:
        chunks, is_last = [], False
        try:
            while chunk := self._tls.read(_RECORD_BYTES_MAX):
                chunks.append(chunk)
            is_last = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            self.abort()
            return
        self._flush()
        if chunks:
            self._above.data_received(chunks[0] if len(chunks) == 1 else b"".join(chunks))
        if is_last and not self.eof_received():
            self.close()

    def _flush(self) -> None:
        if self._unsent.pending:
            self._below.write(self._unsent.read())

    # --- the transport above ----------------------------------------------------------------------------------------
    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        """Encrypt and send."""
        if self._below.is_closing():
            return
        left = memoryview(data)
        while left:
            left = left[self._tls.write(left) :]
        self._flush()

    def close(self) -> None:
        """Close after the written data has been sent."""
        if not self._below.is_closing():
            with suppress(ssl.SSLError):
                self._tls.unwrap()  # sends close_notify without waiting for the client's
            self._flush()
            self._below.close()

    def abort(self) -> None:
        self._below.abort()

    def is_closing(self) -> bool:
        return self._below.is_closing()

    def pause_reading(self) -> None:
        self._below.pause_reading()

    def resume_reading(self) -> None:
        self._below.resume_reading()

    def get_write_buffer_size(self) -> int:
        """Return the number of encrypted bytes not yet sent."""
        return self._below.get_write_buffer_size()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._above = cast("asyncio.Protocol", protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the socket transport's information, plus the TLS `peercert` and `ssl_object`."""
        if name == "peercert":
            return self._tls.getpeercert()
        return self._tls if name == "ssl_object" else self._below.get_extra_info(name, default)

    # --- the server -------------------------------------------------------------------------------------------------
    def has_request(self) -> bool:
        return False

    def retire(self) -> None:
        """Close at once, since there is no request yet."""
        self._below.close()

    def cut(self) -> None:
        """Abort the connection."""
        self._below.abort()
