"""The audit log: who made which call on which objects, and how it ended.

Events wait in a bounded queue, and are written in batches on a thread. A process can die between a commit and its
event, so a change of access or of the catalog is also logged before it runs, and waits until that line is durable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from elanus.access.identity import Identity
from elanus.base.errors import Action, ElanusError
from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import settle
from elanus.base.telemetry.events import Events
from elanus.base.telemetry.metrics import METRICS
from elanus.model.caller import Caller
from elanus.model.errors import CallerError, NotAuthenticatedError, RequestError
from elanus.model.history import format_time
from elanus.model.row_policies import RowAccessDeniedError
from elanus.wire.auth.authenticate import read_claimed_identity
from elanus.wire.auth.login_failure import LoginFailure, LoginReason
from elanus.wire.rpc_spec import Call
from elanus.wire.telemetry.audit_events import (
    TEXT_CHARACTERS_MAX,
    AuditClass,
    classify,
    describe_reply,
    describe_request,
    is_edit_by_filter,
)

QUEUED_EVENTS_MAX: Final = 10_000
WRITE_S_MAX: Final = 10.0
"""How long a call, or a shutdown, waits for the log."""
LOGIN_FOLD_S: Final = 60.0
"""Equal logins are logged once in this time."""
FOLDED_LOGINS_MAX: Final = 4096

type AuditEvent = dict[str, Any]
type WriteEvents = Callable[[Sequence[AuditEvent], bool], None]
"""Appends events, and syncs them if its second argument is set. Blocks. Raises OSError."""

_LOST: Final = METRICS.counter("elanus_audit_lost_total", "Audit events that could not be written.").of()
_LOGGED_BEFORE: Final = (AuditClass.ACCESS, AuditClass.DDL, AuditClass.ADMIN)


@dataclass(slots=True)
class _Login:
    """A logged login, and the failed attempts like it that have not been logged since."""

    event: AuditEvent
    repeats: int = 0


class AuditLog:
    """One process's audit log. Its owner calls `report_logins` every `LOGIN_FOLD_S`."""

    def __init__(
        self, runtime: Runtime, events: Events, write: WriteEvents, *, classes: frozenset[AuditClass], process: str
    ) -> None:
        self._runtime = runtime
        self._events = events
        self._write = write
        self._classes = classes
        self._process = process
        self._sequence = 0
        self._queue: list[AuditEvent] = []
        self._waiters: list[asyncio.Future[bool]] = []
        """Each receives whether the events that are queued now were written."""
        self._is_writing = False
        self._is_failing = False
        self._logins: LruCache[tuple[str, ...], _Login] = LruCache(
            FOLDED_LOGINS_MAX, on_evict=lambda _, login: self._report_repeats(login)
        )

    # --- calls ------------------------------------------------------------------------------------------------------
    async def record_start(self, caller: Caller, user: str, call: Call, request: Any) -> None:
        """Log an authorized change before it runs. Raises RequestError if it concerns access and is not logged.

        Other changes run anyway, since a drop is the way out of a full disk.
        """
        audit_class = classify(call, request)
        if audit_class not in _LOGGED_BEFORE or audit_class not in self._classes:
            return
        self._record_login(caller, user, call.name, "ok")
        event = _describe_call(audit_class, caller, user, call.name, "started")
        is_logged = self._enqueue(event | {"objects": describe_request(request)}) and await self._flush()
        if not is_logged and audit_class is AuditClass.ACCESS:
            raise RequestError("the audit log cannot be written, so access cannot be changed; see the server's log")

    def record_end(
        self, caller: Caller, user: str, call: Call, request: Any, reply: Any, error: BaseException | None
    ) -> None:
        """Log how a call ended. `request` is None if it was not decoded."""
        if isinstance(error, NotAuthenticatedError):
            self.record_failed_login(caller, call.name, error)
            return
        self._record_login(caller, user, call.name, "ok")
        outcome = _name_outcome(error)
        audit_class = classify(call, request)
        if audit_class not in self._classes and is_edit_by_filter(request, reply, error):
            audit_class = AuditClass.ADMIN  # Unlike others of that class, it does not wait for a line before it runs.
        if outcome == "denied" and AuditClass.DENIED in self._classes:
            audit_class = AuditClass.DENIED
        if audit_class not in self._classes:
            return
        event = _describe_call(audit_class, caller, user, call.name, outcome)
        if isinstance(error, ElanusError):
            event["code"] = error.code  # Its message may quote the request's values.
        self._enqueue(event | {"objects": describe_request(request) | describe_reply(reply)})

    # --- logins -----------------------------------------------------------------------------------------------------
    def record_failed_login(self, caller: Caller, call_name: str, error: NotAuthenticatedError) -> None:
        """Log a failed login with its reason, in the server's log too."""
        user, reason = read_claimed_identity(caller.authorization), LoginReason.MALFORMED
        if isinstance(error, LoginFailure):
            user, reason = error.identity or user, error.reason
        self._record_login(caller, user, call_name, "failed", reason.value)

    def _record_login(self, caller: Caller, user: str, call_name: str, outcome: str, reason: str = "") -> None:
        if not isinstance(user, Identity) or not (reason or AuditClass.LOGIN in self._classes):
            return
        source = (user[:TEXT_CHARACTERS_MAX], user.key_id, caller.address.rpartition(":")[0], outcome, reason)
        login = self._logins.peek(source)
        if login is None:
            event = _describe_call(AuditClass.LOGIN, caller, user, call_name, outcome)
            if reason:
                event["reason"] = reason
                details = {name: event[name] for name in ("reason", "user", "key_id", "address") if name in event}
                with suppress(OSError):  # A full disk must not change the caller's answer.
                    self._events.warning("login.failed", **details)
            self._logins.put(source, _Login(event))
            if AuditClass.LOGIN in self._classes:
                self._enqueue(event)
        elif outcome == "failed":
            login.repeats += 1

    async def report_logins(self) -> None:
        """Log how often each failed login was repeated, and start to log all logins again."""
        for source, login in self._logins.items():
            self._report_repeats(login)
            self._logins.pop(source)

    def _report_repeats(self, login: _Login) -> None:
        if login.repeats and AuditClass.LOGIN in self._classes:
            self._enqueue(login.event | {"repeats": login.repeats})
            login.repeats = 0

    # --- writing ----------------------------------------------------------------------------------------------------
    async def close(self) -> None:
        """Write what is still queued or folded."""
        await self.report_logins()
        await self._flush()

    def _enqueue(self, event: AuditEvent) -> bool:
        """Queue an event, and return whether it fitted. A lost event leaves a gap in the sequence numbers."""
        self._sequence += 1
        if len(self._queue) >= QUEUED_EVENTS_MAX:
            self._count_lost(1, "the queue is full")
            return False
        time = format_time(self._runtime.clock.now_ms())
        self._queue.append({"time": time, "process": self._process, "sequence": self._sequence, **event})
        self._start_writer()
        return True

    async def _flush(self) -> bool:
        """Wait for the queued events, and return whether they are durable."""
        is_written: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiters.append(is_written)
        self._start_writer()
        await asyncio.wait([is_written], timeout=WRITE_S_MAX)
        return is_written.done() and is_written.result()

    def _start_writer(self) -> None:
        if not self._is_writing:
            self._is_writing = True
            self._runtime.tasks.spawn(self._write_queue(), name="audit log")

    async def _write_queue(self) -> None:
        while self._queue or self._waiters:
            batch, self._queue = self._queue, []
            waiters, self._waiters = self._waiters, []
            try:
                await self._runtime.compute.run_io(self._write, batch, bool(waiters))
                self._is_failing = False
            except OSError as error:
                self._count_lost(len(batch), str(error))
            for waiter in waiters:
                settle(waiter, not self._is_failing)
        self._is_writing = False

    def _count_lost(self, count: int, reason: str) -> None:
        _LOST.value += count
        if not self._is_failing:
            self._is_failing = True
            with suppress(OSError):  # The server's log may be what has failed. The metric still tells.
                self._events.error("audit_log.lost", reason=reason)


def _describe_call(audit_class: AuditClass, caller: Caller, user: str, call_name: str, outcome: str) -> AuditEvent:
    event = {
        "class": audit_class.value,
        "user": str(user)[:TEXT_CHARACTERS_MAX],
        "key_id": user.key_id if isinstance(user, Identity) else "",
        "certificate": caller.certificate,
        "address": caller.address,
        "call": call_name,
        "outcome": outcome,
    }
    return {name: value for name, value in event.items() if value}


def _name_outcome(error: BaseException | None) -> str:
    if error is None:
        return "ok"
    if isinstance(error, CallerError | RowAccessDeniedError):
        return "denied"
    if isinstance(error, ElanusError) and error.action is not Action.UNKNOWN:
        return "failed"
    return "unknown"
