"""Structured log events, each a name plus fields, for operators and tests.

Names have the form `package.what_happened`. By default only warnings and errors are written to stderr, one line each.
The last RECENT_EVENTS_MAX events of all levels are retained for the console and for tests. No event is emitted per
row, and per request only by `Events.always`.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import Any, Final

import msgspec

RECENT_EVENTS_MAX: Final = 1024


class Level(IntEnum):
    """Event severity. The settings choose the minimum level that is written."""

    DEBUG = 10
    INFO = 20
    WARNING = 30
    ERROR = 40


class Event(msgspec.Struct, frozen=True):
    """One log event. `fields` holds plain values."""

    at_ms: int
    level: int
    name: str
    fields: dict[str, Any]

    def line(self) -> str:
        """Return the event as one line of JSON, without a newline."""
        body = {"at_ms": self.at_ms, "level": Level(self.level).name.lower(), "event": self.name, **self.fields}
        return msgspec.json.encode(body, enc_hook=str).decode()


type Sink = Callable[[Event], None]


def standard_error(event: Event) -> None:
    """Write the event to stderr. This is the default sink."""
    sys.stderr.write(event.line() + "\n")


def discard(_: Event) -> None:
    """Drop the event. This is the sink of `QUIET`."""


class Events:
    """A structured logger with bound fields. Loggers derived from one root share its sink and event history."""

    __slots__ = ("_bound", "_level", "_now_ms", "_recent", "_root", "_sink")

    def __init__(
        self,
        now_ms: Callable[[], int],
        *,
        level: Level = Level.WARNING,
        sink: Sink,
    ) -> None:
        self._now_ms = now_ms
        self._level = level
        self._root = self
        self._sink = sink
        self._bound: Mapping[str, Any] = {}
        self._recent: deque[Event] = deque(maxlen=RECENT_EVENTS_MAX)

    def bind(self, **fields: Any) -> Events:
        """Return a child logger that adds `fields` to every event."""
        child = Events(self._now_ms, level=self._level, sink=self._sink)
        child._bound = {**self._bound, **fields}
        child._recent = self._recent
        child._root = self._root
        return child

    @property
    def level(self) -> Level:
        """The lowest severity that is written. Setting it affects all loggers of the same root."""
        return self._root._level

    @level.setter
    def level(self, level: Level) -> None:
        self._root._level = level

    def recent(self, name: str | None = None) -> list[Event]:
        """Return the retained events, oldest first, optionally only those with this name."""
        return [event for event in self._recent if name is None or event.name == name]

    def debug(self, name: str, **fields: Any) -> None:
        """Log a detail for debugging one component; retained, but not written by default."""
        self._emit(Level.DEBUG, name, fields)

    def info(self, name: str, **fields: Any) -> None:
        """Log a normal operation, such as an open, a failover or a flush."""
        self._emit(Level.INFO, name, fields)

    def warning(self, name: str, **fields: Any) -> None:
        """Log a problem that was handled but that the operator should know about."""
        self._emit(Level.WARNING, name, fields)

    def error(self, name: str, **fields: Any) -> None:
        """Log an error that ended a role or task."""
        self._emit(Level.ERROR, name, fields)

    def always(self, name: str, **fields: Any) -> None:
        """Write a line of a log that the operator turned on, such as the access log, whatever the level."""
        self._sink(Event(self._now_ms(), Level.INFO, name, {**self._bound, **fields}))

    def _emit(self, level: Level, name: str, fields: dict[str, Any]) -> None:
        event = Event(self._now_ms(), level, name, {**self._bound, **fields})
        self._recent.append(event)
        if level >= self._root._level:
            self._sink(event)


QUIET: Final = Events(lambda: 0, sink=discard)
"""The default logger of components that are given none: retains events in a small shared buffer and writes nothing."""
