"""The certificate that a server shows its clients, from files that are read again when they change."""

from __future__ import annotations

import re
import ssl
from datetime import UTC, datetime
from typing import Final

import msgspec

from elanus.base.errors import Action, ElanusError, StorageError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.http.tls import serving_context

FILE_BYTES_MAX: Final = 1 * MIB
_BLOCK: Final = re.compile(rb"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
# DER, as far as a certificate's times need it: two tags, and the bit of a size that is written in several bytes.
_VERSION: Final = 0xA0
_SHORT_TIME: Final = 0x17
_LONG_SIZE: Final = 0x80


class CertificateError(ElanusError):
    """The files are missing, or don't go together."""

    code = 1100
    action = Action.FIX_REQUEST


class CertificateFiles(msgspec.Struct, frozen=True):
    """Paths, from the root on, of files in PEM format. `certificate`: with those between it and its authority, if any.
    `authority`: the one whose certificates clients have to show; empty: they need none."""

    certificate: str
    key: str
    authority: str = ""


class Loaded(msgspec.Struct, frozen=True):
    """What is in use: what the files held, and what was made of it. `ends_ms`: when the certificate expires."""

    certificate: bytes
    key: bytes
    authority: bytes
    context: ssl.SSLContext
    ends_ms: int


class Certificates:
    """See the module's head. Any thread may read `current`."""

    def __init__(self, runtime: Runtime, files: CertificateFiles) -> None:
        """CertificateError."""
        self._runtime = runtime
        self._files = files
        self._seen = self._read()
        self.current = self._load(self._seen)

    async def refresh(self) -> bool:
        """Take what the files hold now; whether it has changed. CertificateError, once for each change that cannot be
        used; what was there before stays."""
        seen = await self._runtime.compute.run_io(self._read)
        if seen == self._seen:
            return False
        self._seen = seen
        self.current = self._load(seen)
        return True

    def _read(self) -> tuple[bytes, ...]:
        """What the files hold; nothing of one that cannot be read."""
        return tuple(self._content(path) for path in msgspec.structs.astuple(self._files))

    def _content(self, path: str) -> bytes:
        try:
            return self._runtime.files.read(path, 0, FILE_BYTES_MAX) if path else b""
        except (FileNotFoundError, StorageError):
            return b""

    def _load(self, seen: tuple[bytes, ...]) -> Loaded:
        files = self._files
        for path, content in zip(msgspec.structs.astuple(files), seen, strict=True):
            if path and not content:
                raise CertificateError(f"the file {path} of a certificate cannot be read, or is empty")
        try:
            context = serving_context(files.certificate, files.key, files.authority)
        except OSError as error:
            reason = getattr(error, "reason", None) or "not in PEM format, or locked by a password"
            told = ", ".join(path for path in msgspec.structs.astuple(files) if path)
            raise CertificateError(f"the certificates of {told} cannot be used: {reason}") from error
        certificate, key, authority = seen
        if not _BLOCK.search(certificate):
            raise CertificateError(f"the file {files.certificate} has no line -----BEGIN CERTIFICATE-----")
        return Loaded(certificate, key, authority, context, ends_ms(certificate))


def ends_ms(pem: bytes) -> int:
    """When the first of these certificates ends, in milliseconds since 1970; `pem` holds at least one."""
    return min(_end_ms(ssl.PEM_cert_to_DER_cert(block.decode("ascii"))) for block in _BLOCK.findall(pem))


def _end_ms(certificate: bytes) -> int:
    """The second time of a certificate, which is (version, serial number, algorithm, issuer, (begin, end), …), …."""
    at = _element(certificate, _element(certificate, 0)[1])[1]
    tag, _, after = _element(certificate, at)
    at = after if tag == _VERSION else at
    for _ in ("serial number", "algorithm", "issuer"):
        at = _element(certificate, at)[2]
    begin = _element(certificate, at)[1]
    tag, at, after = _element(certificate, _element(certificate, begin)[2])
    text = certificate[at:after].decode("ascii")
    if tag == _SHORT_TIME:
        text = ("20" if text < "5" else "19") + text
    return int(datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp()) * 1000


def _element(data: bytes, at: int) -> tuple[int, int, int]:
    """Tag, begin and end of the element that stands there."""
    tag, size, begin = data[at], data[at + 1], at + 2
    if size & _LONG_SIZE:
        count = size & ~_LONG_SIZE
        size, begin = int.from_bytes(data[begin : begin + count], "big"), begin + count
    return tag, begin, begin + size
