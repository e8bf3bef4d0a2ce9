"""The certificate authorities (CAs) that a TLS client trusts if the user names none."""

from __future__ import annotations

import os
import ssl
import sys
from contextlib import suppress


def find_fallback_authorities() -> str | None:
    """Return the path of certifi's CAs if OpenSSL has none, as with python.org's Python for macOS, or else None.

    A user who sets SSL_CERT_FILE or SSL_CERT_DIR has chosen whom to trust, even if the path is wrong.
    """
    paths = ssl.get_default_verify_paths()
    is_chosen = any(map(os.environ.get, (paths.openssl_cafile_env, paths.openssl_capath_env)))
    has_system_store = sys.platform == "win32"
    if is_chosen or has_system_store or paths.cafile or _has_entries(paths.capath):
        return None
    import certifi

    return certifi.where()


def _has_entries(directory: str | None) -> bool:
    with suppress(FileNotFoundError, PermissionError):
        return bool(directory and os.listdir(directory))
    return False
