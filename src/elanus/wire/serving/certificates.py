"""The server's TLS certificate, reloaded when its files change."""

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
# The DER needed to read a certificate's validity: two tags, and the flag of a multi-byte length.
_VERSION: Final = 0xA0
_SHORT_TIME: Final = 0x17
_LONG_SIZE: Final = 0x80


class CertificateError(ElanusError):
    """The certificate files are missing or invalid, or do not match."""

    code = 1100
    action = Action.FIX_REQUEST


class CertificateFiles(msgspec.Struct, frozen=True):
    """Absolute paths of PEM files.

    `certificate` includes any intermediate certificates. `authority` is the CA that must have signed client
    certificates; if it is empty, clients need none.
    """

    certificate: str
    key: str
    authority: str = ""


class LoadedCertificate(msgspec.Struct, frozen=True):
    """The loaded files and their SSL context. `ends_ms` is the certificate's expiry time."""

    certificate: bytes
    key: bytes
    authority: bytes
    context: ssl.SSLContext
    ends_ms: int


class Certificates:
    """Holds the current TLS certificate. Any thread may read `current`."""

    def __init__(self, runtime: Runtime, files: CertificateFiles) -> None:
        """Load the files. Raises CertificateError if they are unusable."""
        self._runtime = runtime
        self._files = files
        self._seen = self._read()
        self.current = self._load(self._seen)

    async def refresh(self) -> bool:
        """Reload the files and return whether they changed.

        Raises CertificateError once for each unusable change; the previous certificate then stays in use.
        """
        seen = await self._runtime.compute.run_io(self._read)
        if seen == self._seen:
            return False
        self._seen = seen
        self.current = self._load(seen)
        return True

    def _read(self) -> tuple[bytes, ...]:
        """Return the content of each file, or empty bytes if it is unreadable."""
        return tuple(self._content(path) for path in msgspec.structs.astuple(self._files))

    def _content(self, path: str) -> bytes:
        try:
            return self._runtime.files.read(path, 0, FILE_BYTES_MAX) if path else b""
        except FileNotFoundError, StorageError:
            return b""

    def _load(self, seen: tuple[bytes, ...]) -> LoadedCertificate:
        files = self._files
        for path, content in zip(msgspec.structs.astuple(files), seen, strict=True):
            if path and not content:
                raise CertificateError(f"the certificate file {path} cannot be read, or is empty")
        try:
            context = serving_context(files.certificate, files.key, files.authority)
        except OSError as error:
            reason = getattr(error, "reason", None) or "not in PEM format, or locked by a password"
            listed = ", ".join(path for path in msgspec.structs.astuple(files) if path)
            raise CertificateError(f"the certificates of {listed} cannot be used: {reason}") from error
        certificate, key, authority = seen
        if not _BLOCK.search(certificate):
            raise CertificateError(f"the file {files.certificate} has no line -----BEGIN CERTIFICATE-----")
        return LoadedCertificate(certificate, key, authority, context, ends_ms(certificate))


def ends_ms(pem: bytes) -> int:
    """Return the earliest expiry time, in Unix milliseconds, of the one or more certificates in `pem`."""
    return min(_end_ms(ssl.PEM_cert_to_DER_cert(block.decode("ascii"))) for block in _BLOCK.findall(pem))


def _end_ms(certificate: bytes) -> int:
    """Return notAfter from the DER structure ((version, serial, algorithm, issuer, (notBefore, notAfter), …), …)."""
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
    """Return the tag and the content's start and end of the DER element at `at`."""
    tag, size, begin = data[at], data[at + 1], at + 2
    if size & _LONG_SIZE:
        count = size & ~_LONG_SIZE
        size, begin = int.from_bytes(data[begin : begin + count], "big"), begin + count
    return tag, begin, begin + size
