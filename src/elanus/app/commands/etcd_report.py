"""The etcd section of `elanus status`: each member's version and size, and warnings before it reaches its quota."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

import msgspec

from elanus.app.config.store_urls import etcd_options, is_etcd
from elanus.base.errors import ElanusError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.etcd_client import Options
from elanus.meta.etcd_maintenance import EtcdMaintenanceClient, EtcdStatus, unsafe_version_message

WARN_SHARE: Final = 0.75
"""Warn above this share of the quota."""


class MemberReport(msgspec.Struct, frozen=True, kw_only=True):
    """The status of an etcd member. An empty `version` means that it did not respond."""

    address: str
    version: str = ""
    size_bytes: int = 0
    used_bytes: int = 0
    quota_bytes: int = 0
    warning: str = ""


async def query_members(
    runtime: Runtime, url: str, environment: Mapping[str, str], quota_bytes: int, within_s: float
) -> list[MemberReport]:
    """Query all members in the URL concurrently; none if it is not an etcd URL.

    `quota_bytes` is assumed for a member that does not report its quota.
    """
    if not is_etcd(url):
        return []
    options = await etcd_options(runtime, url, environment)

    async def call(address: str) -> MemberReport:
        try:
            status = await runtime.tasks.timeout(within_s, _status(runtime, options, address))
        except ElanusError, TimeoutError:
            return MemberReport(address=address)
        return report(address, status, quota_bytes)

    return list(await asyncio.gather(*(call(address) for address in options.endpoints)))


async def _status(runtime: Runtime, options: Options, address: str) -> EtcdStatus:
    async with EtcdMaintenanceClient(runtime, msgspec.structs.replace(options, endpoints=(address,))) as upkeep:
        return await upkeep.status()


def report(address: str, status: EtcdStatus, quota_bytes: int) -> MemberReport:
    quota_bytes = status.quota_bytes or quota_bytes
    return MemberReport(
        address=address,
        version=status.version,
        size_bytes=status.size_bytes,
        used_bytes=status.used_bytes,
        quota_bytes=quota_bytes,
        warning=_warning(address, status, quota_bytes),
    )


def _warning(address: str, status: EtcdStatus, quota_bytes: int) -> str:
    """Return the most severe warning with its remedy, or an empty string."""
    is_full = any("NOSPACE" in alarm for alarm in status.alarms)
    if status.alarms and not is_full:
        return f"etcd at {address} reports {', '.join(alarm.strip() for alarm in status.alarms)}"
    if not is_full and status.size_bytes < WARN_SHARE * quota_bytes:
        message = unsafe_version_message(status.version)
        return message and f"{address}: {message}"
    size, quota = f"{status.size_bytes / MIB:.0f} MiB", f"{quota_bytes / MIB:.0f} MiB"
    defragment = f"`etcdctl --endpoints={address} defrag`, one member at a time, as each is unavailable meanwhile"
    enlarge = "start it with a larger --quota-backend-bytes"
    if is_full:
        message = f"etcd at {address} refuses all writes, as its file of {size} has reached its quota"
        return f"{message}: run {defragment}, and `etcdctl --endpoints={address} alarm disarm`; or {enlarge}"
    is_hollow = status.used_bytes <= status.size_bytes / 2
    message = f"etcd at {address} has a file of {size}, and refuses all writes at {quota}"
    way = f"run {defragment}" if is_hollow else f"{enlarge}, or retain less history (cluster.meta_history_s)"
    return f"{message}: {way}"
