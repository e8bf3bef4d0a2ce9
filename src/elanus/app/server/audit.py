"""Opens the audit log that the settings describe."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Sequence
from functools import partial

import msgspec

from elanus.app.config.settings import Settings, SettingsError
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import QUIET, Events
from elanus.wire.telemetry.audit import LOGIN_FOLD_S, AuditEvent, AuditLog, WriteEvents
from elanus.wire.telemetry.audit_events import AuditClass


def open_audit_log(runtime: Runtime, events: Events, settings: Settings) -> AuditLog | None:
    """Return the audit log, or None if it is off. Raises SettingsError."""
    classes = _parse_classes(settings.audit.classes)
    if not settings.access.enabled and not settings.audit.file:
        return None
    write = _choose_writer(settings.audit.file, events)
    audit = AuditLog(runtime, events, write, classes=classes, process=f"{socket.gethostname()}:{os.getpid()}")
    Loop(runtime, "audit logins", audit.report_logins, LoopSchedule(LOGIN_FOLD_S), events).start()
    return audit


def check_audit_settings(settings: Settings) -> None:
    """Raise SettingsError if `open_audit_log` would."""
    _parse_classes(settings.audit.classes)
    _choose_writer(settings.audit.file, QUIET)


def _parse_classes(text: str) -> frozenset[AuditClass]:
    try:
        return frozenset(map(AuditClass, text.replace(",", " ").split()))
    except ValueError:
        raise SettingsError(f"audit.classes = {text}: the classes are {', '.join(AuditClass)}") from None


def _choose_writer(file: str, events: Events) -> WriteEvents:
    if not file:
        return partial(_write_to_server_log, events)
    if file == "-":
        return _write_to_standard_output
    write = partial(_append_to_file, SYSTEM.absolute_path(file))
    try:
        write((), False)
    except OSError as error:
        raise SettingsError(f"audit.file = {file} cannot be written: {error.strerror}") from error
    return write


def _write_to_server_log(events: Events, batch: Sequence[AuditEvent], syncs: bool) -> None:
    for event in batch:
        events.always("audit", **event)


def _write_to_standard_output(batch: Sequence[AuditEvent], syncs: bool) -> None:
    for event in batch:  # A pipe keeps only small writes of several processes apart.
        sys.stdout.buffer.write(msgspec.json.encode(event) + b"\n")
        sys.stdout.buffer.flush()


def _append_to_file(path: str, batch: Sequence[AuditEvent], syncs: bool) -> None:
    """Open the file for each batch, which follows a rotation, and append in one write, so processes can share it."""
    with open(path, "ab", opener=partial(os.open, mode=0o600)) as file:
        file.write(msgspec.json.Encoder().encode_lines(batch))
        file.flush()
        if syncs and os.path.isfile(path):
            os.fsync(file.fileno())
