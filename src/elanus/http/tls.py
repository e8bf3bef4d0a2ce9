"""TLS between a connection's transport and its protocol.

Not the event loop's own: that drops the alert which tells a client what is wrong with its certificate, keeps a buffer
of 256 KiB for every connection, idle or not, and hangs up without a word on who speaks plain text.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from typing import Any, Final, cast

from elanus.http.limits import GREETING_S_MAX
from elanus.http.server_state import Host

FAREWELL_S_MAX: Final = 2.0
"""A client that was refused has this long to read why."""
_PROTOCOLS: Final = ("h2", "http/1.1")
_HANDSHAKE: Final = 0x16
"""The first byte of whoever begins TLS, and of nobody who speaks HTTP."""
_RECORD_BYTES_MAX: Final = 16 * 1024
_PLAIN_TEXT: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n"
    b"this port takes TLS alone: use https://\n"
)
"""To clients of HTTP/2, too: gRPC's give up at once, where a proper end would make them try again and again."""


def serving_context(certificate: str, key: str, authority: str = "") -> ssl.SSLContext:
    """For a server with this certificate; the names are those of PEM files. With an authority, clients have to show a
    certificate that it has signed. OSError, of which `ssl.SSLError` is one, where the files cannot be used."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(list(_PROTOCOLS))
    context.load_cert_chain(certificate, key, password=lambda: "")  # nobody is there to be asked for one
    if authority:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(authority)
    return context


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """The protocol of the connection's own transport, and the transport of the protocol `above`, which hears of the
    connection when the handshake is done."""

    def __init__(self, host: Host, context: ssl.SSLContext, above: asyncio.Protocol) -> None:
        super().__init__()
        self._host = host
        self._above = above
        self._received, self._unsent = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._received, self._unsent, server_side=True)
        self._has_spoken = False
        self._is_refused = False
        self._is_open = False
        """Whether the handshake is done."""
        self._outlasts: bool | None = None
        """Whether the protocol has an answer to send to a client that has ended its half; None until it has."""

    # --- the protocol below -----------------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Somebody has connected."""
        self._below = cast("asyncio.Transport", transport)
        self._timer = self._host.loop.call_later(GREETING_S_MAX, self._below.abort)
        self._host.began(self)

    def data_received(self, data: bytes) -> None:
        """The next bytes, encrypted."""
        if self._is_refused:
            return
        if not self._has_spoken and data[0] != _HANDSHAKE:
            self._refuse(_PLAIN_TEXT)
            return
        self._has_spoken = True
        self._received.write(data)
        if self._is_open or self._shake_hands():
            self._read()

    def eof_received(self) -> bool:
        """The client sends no more."""
        if self._outlasts is None:
            self._outlasts = self._is_open and bool(self._above.eof_received())
        return self._outlasts

    def connection_lost(self, error: Exception | None) -> None:
        """The client has gone."""
        self._timer.cancel()
        if self._is_open:
            self._above.connection_lost(error)
        else:
            self._host.ended(self)

    def pause_writing(self) -> None:
        """The client reads slowly."""
        if self._is_open:
            self._above.pause_writing()

    def resume_writing(self) -> None:
        """The client has caught up."""
        if self._is_open:
            self._above.resume_writing()

    def _shake_hands(self) -> bool:
        """Whether that is done."""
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
        """End after these bytes. What the client still sends is read and passed over: to hang up on it could cost the
        client the reason."""
        self._is_refused = True
        self._below.write(reason)
        self._below.write_eof()
        self._timer.cancel()
        self._timer = self._host.loop.call_later(FAREWELL_S_MAX, self._below.abort)

    def _read(self) -> None:
        pieces, is_last = [], False
        try:
            while piece := self._tls.read(_RECORD_BYTES_MAX):
                pieces.append(piece)
            is_last = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            self.abort()
            return
        self._flush()
        if pieces:
            self._above.data_received(pieces[0] if len(pieces) == 1 else b"".join(pieces))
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
        """End when what was written has left."""
        if not self._below.is_closing():
            with suppress(ssl.SSLError):
                self._tls.unwrap()  # says that no more will come; the client's own farewell is not waited for
            self._flush()
            self._below.close()

    def abort(self) -> None:
        """End at once."""
        self._below.abort()

    def is_closing(self) -> bool:
        """Whether it ends."""
        return self._below.is_closing()

    def pause_reading(self) -> None:
        """Nothing comes until `resume_reading`."""
        self._below.pause_reading()

    def resume_reading(self) -> None:
        """Go on."""
        self._below.resume_reading()

    def get_write_buffer_size(self) -> int:
        """Bytes that the client has not taken yet, encrypted."""
        return self._below.get_write_buffer_size()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Who hears of the connection from now on."""
        self._above = cast("asyncio.Protocol", protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """As any transport's of a socket; `peercert` and `ssl_object` are those of TLS."""
        if name == "peercert":
            return self._tls.getpeercert()
        return self._tls if name == "ssl_object" else self._below.get_extra_info(name, default)

    # --- the server -------------------------------------------------------------------------------------------------
    def retire(self) -> None:
        """Nothing was asked yet."""
        self._below.close()

    def cut(self) -> None:
        """End at once."""
        self._below.abort()
