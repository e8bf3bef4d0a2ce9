"""Log formatting: one line per event on standard error, quiet by default.

Roles emit `base.telemetry.events`, and the composition root gives them the sink made here. The text format is the
event's name followed by `key=value` pairs; the JSON format has the same fields.
"""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from typing import TextIO

import msgspec

from elanus.app.config.settings import LoggingSettings
from elanus.base.telemetry.events import Event, Level, Sink


def sink(settings: LoggingSettings, stream: TextIO | None = None) -> Sink:
    """Return a sink that writes events to `stream` (default: standard error) in the configured format."""
    form = Event.line if settings.format == "json" else text_line
    target = stream or sys.stderr

    def write(event: Event) -> None:
        target.write(form(event) + "\n")
        target.flush()

    return write


def text_line(event: Event) -> str:
    """Format an event like `2026-11-23T06:24:00.123Z WARNING wal.tail_cut file=… bytes=12`."""
    instant = datetime.fromtimestamp(event.at_ms / 1000, UTC)
    time = f"{instant:%Y-%m-%dT%H:%M:%S}.{event.at_ms % 1000:03d}Z"
    fields = "".join(f" {name}={quote(value)}" for name, value in event.fields.items())
    return f"{time} {Level(event.level).name} {event.name}{fields}"


def quote(value: object) -> str:
    """Format a value, quoting it if needed so that it stays one token."""
    text = str(value)
    if text and not any(character in ' "=\n\r\t' for character in text):
        return text
    return msgspec.json.encode(text).decode()
