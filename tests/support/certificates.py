"""A test certificate authority (CA), built on openssl."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest


class Pair(NamedTuple):
    """A certificate and its key, as PEM files."""

    certificate: Path
    key: Path


class Authority:
    """A CA whose own certificate is `certificate`."""

    def __init__(self, directory: Path, name: str = "authority") -> None:
        if shutil.which("openssl") is None:
            pytest.skip("needs openssl")
        self._directory = directory
        self.certificate, self._key = directory / f"{name}.pem", directory / f"{name}.key"
        identity = ("-subj", f"/CN={name}", "-addext", "keyUsage=critical,keyCertSign")  # Python requires a usage.
        self._openssl("req", "-x509", *_KEY, "-keyout", self._key, "-out", self.certificate, *identity)

    def issue(self, name: str, subject: str = "/CN=localhost", days: int = 365) -> Pair:
        """Issue a certificate for `localhost` and 127.0.0.1, replacing any earlier one of the same name."""
        made = Pair(self._directory / f"{name}.pem", self._directory / f"{name}.key")
        request, extensions = self._directory / f"{name}.csr", self._directory / "extensions"
        extensions.write_text("subjectAltName=DNS:localhost,IP:127.0.0.1\n")
        self._openssl("req", *_KEY, "-utf8", "-keyout", made.key, "-out", request, "-subj", subject)
        signed = ("-CA", self.certificate, "-CAkey", self._key, "-CAcreateserial", "-extfile", extensions)
        self._openssl("x509", "-req", "-in", request, *signed, "-days", days, "-out", made.certificate)
        return made

    def _openssl(self, *words: object) -> None:
        subprocess.run(["openssl", *map(str, words)], check=True, capture_output=True)


_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
