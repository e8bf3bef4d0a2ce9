"""Lets an import outlast a short outage of the server or of its model, and says why it waits."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from elanus.base.errors import UnavailableError
from elanus.base.runtime.backoff import Backoff
from elanus.exchange.client import MilvusServer, call_errors, describe_error
from elanus.exchange.notes import warning
from elanus.exchange.reporter import Reporter

RESEND_S: Final = 60.0
"""How long after its first failure a request is sent again."""
PAUSE_S: Final = 0.5
PAUSE_S_MAX: Final = 5.0
NOTE_INTERVAL_S: Final = 30.0


class ResendingServer(MilvusServer):
    """A server whose calls are also repeated after code 2, with which it says that something is unavailable."""

    def __init__(self, client: Any, reporter: Reporter | None) -> None:
        super().__init__(client)
        self._reporter = reporter
        self._noted_s = -math.inf

    def call(self, method: str, request: bytes, *, is_idempotent: bool = True) -> bytes:
        """Like `MilvusServer.call`."""
        send = partial(super().call, method, request, is_idempotent=is_idempotent)
        return self.resend(send, is_idempotent=is_idempotent)

    def resend[T](self, send: Callable[[], T], *, is_idempotent: bool = True) -> T:
        """Call `send` until it succeeds, fails otherwise, or `RESEND_S` have passed. Raises its last error."""
        backoff, deadline_s = Backoff(None, PAUSE_S, PAUSE_S_MAX), math.inf
        while True:
            try:
                return send()
            except call_errors() as error:
                deadline_s = min(deadline_s, time.monotonic() + RESEND_S)
                if getattr(error, "code", None) != UnavailableError.code or time.monotonic() >= deadline_s:
                    raise
                # Only Elanus guarantees that an insert with this code has written nothing.
                if not is_idempotent and not MilvusServer(self._client).is_elanus():
                    raise
                self._report_wait(describe_error(error))
            time.sleep(backoff.next_s())

    def _report_wait(self, reason: str) -> None:
        if self._reporter is not None and time.monotonic() >= self._noted_s + NOTE_INTERVAL_S:
            self._noted_s = time.monotonic()
            self._reporter.note(warning(f"Waiting to send a request again: {reason}"))
