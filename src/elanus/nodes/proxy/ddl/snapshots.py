"""Validates requests about collection snapshots."""

from __future__ import annotations

from typing import Final

from elanus.model.errors import BadParameterError
from elanus.model.history import SNAPSHOT_NAME_LENGTH_MAX, TIME_PREFIX
from elanus.model.snapshots import (
    CreateSnapshotRequest,
    PinSnapshotRequest,
    SnapshotRequest,
)
from elanus.nodes.proxy.ddl.names import check_collection

DESCRIPTION_LENGTH_MAX: Final = 4096
PROTECTION_S_MAX: Final = 7 * 86_400
PIN_S_MAX: Final = 30 * 86_400


def check_new_snapshot(request: CreateSnapshotRequest) -> None:
    """Validate a snapshot's name, protection period and description."""
    if request.name.startswith(TIME_PREFIX):
        raise BadParameterError(f"the name of a snapshot cannot start with {TIME_PREFIX}, which stands for a time")
    _check_between("compaction_protection_seconds", request.protection_s, PROTECTION_S_MAX)
    if len(request.description) > DESCRIPTION_LENGTH_MAX:
        raise BadParameterError(f"a description has at most {DESCRIPTION_LENGTH_MAX} characters")


def check_pin(request: PinSnapshotRequest) -> None:
    """Validate a pin's lifetime."""
    _check_between("ttl_seconds", request.ttl_s, PIN_S_MAX)


def check_snapshot(request: SnapshotRequest) -> None:
    """Validate the names of a snapshot and its collection."""
    check_collection(request)
    if not 0 < len(request.name) <= SNAPSHOT_NAME_LENGTH_MAX:
        raise BadParameterError(f"the name of a snapshot has 1 to {SNAPSHOT_NAME_LENGTH_MAX} characters")


def _check_between(name: str, value: int, most: int) -> None:
    if not 0 <= value <= most:
        raise BadParameterError(f"{name} is 0 to {most}")
