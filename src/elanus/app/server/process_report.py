"""Describes this process and its settings for the status report."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator, Mapping
from operator import attrgetter
from typing import Final

from elanus.app.config.settings import Settings, describe
from elanus.app.server import certificate_expiry
from elanus.base.limits import GIB, MIB
from elanus.model.status import DiskUse, SettingValue, StatusWarning

DISK_FREE_SHARE_MIN: Final = 0.05
DISK_FREE_BYTES_AMPLE: Final = 20 * GIB
"""A disk with this much free space gets no warning, however large it is."""
_USER_INFO: Final = re.compile(r"(?<=://).*@")
_QUERY_VALUE: Final = re.compile(r"([?&][^=&]*=)[^&]*")


def disk_use(directory: str) -> DiskUse | None:
    """Return the space on the directory's file system, or None if there is no such directory."""
    try:
        usage = shutil.disk_usage(directory)
    except OSError:
        return None
    return DiskUse(free_bytes=usage.free, total_bytes=usage.total)


def process_warnings(
    disk: DiskUse | None, certificates: Mapping[str, int], now_ms: int, open_address: str
) -> Iterator[StatusWarning]:
    """Yield the warnings about a process. `open_address` is where it serves the network without authentication."""
    if disk is not None and disk.free_bytes < min(DISK_FREE_SHARE_MIN * disk.total_bytes, DISK_FREE_BYTES_AMPLE):
        yield StatusWarning(
            kind="disk",
            message=f"only {disk.free_bytes // MIB:,} of {disk.total_bytes // MIB:,} MiB of the disk are free",
            advice="Enlarge the disk, or drop collections and snapshots. Writes are refused when it is full.",
        )
    for message in certificate_expiry.warnings(certificates, now_ms):
        yield StatusWarning(kind="certificate", message=message, advice="Replace the certificate's files.")
    if open_address:
        yield StatusWarning(
            kind="open_port",
            message=f"anyone who can reach {open_address} can read and delete all data",
            advice="Turn on access.enabled, or require client certificates.",
        )


def setting_values(settings: Settings) -> tuple[SettingValue, ...]:
    """Return every setting. Only URLs can hold secrets, so their user information and query values are masked."""
    return tuple(
        SettingValue(
            name=one.name,
            value=_mask(_text(attrgetter(one.name)(settings))),
            default=_text(one.default),
            description=one.description,
        )
        for one in describe()
    )


def _text(value: object) -> str:
    if isinstance(value, dict):
        return json.dumps(value, ensure_ascii=False)
    return str(value).lower() if isinstance(value, bool) else str(value)


def _mask(text: str) -> str:
    return _QUERY_VALUE.sub(r"\1***", _USER_INFO.sub("***@", text)) if "://" in text else text
