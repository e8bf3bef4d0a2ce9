"""The `Reporter` of the Python functions, which logs notes, shows progress where somebody looks, and never asks."""

from __future__ import annotations

import json
import logging
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from elanus.exchange.notes import Option, as_note, word
from elanus.exchange.reporter import Progress

PROGRESS_AFTER_S: Final = 2.0
PROGRESS_INTERVAL_S: Final = 0.2
_LOG: Final = logging.getLogger("elanus.import")
_ARGUMENTS: Final = frozenset(
    {
        *("key", "words", "embed", "vectors", "model", "analyzer", "delete_others", "encoding", "sheet", "separator"),
        *("decimal", "dates", "include", "exclude", "moved_from", "folder", "skip_rls", "header", "keep_keys"),
    }
)


def spell_argument(option: Option) -> str:
    """Return an option as the functions take it, or "" if they have no such argument."""
    if option.name not in _ARGUMENTS:
        return ""
    if option.value is True:
        return f"{option.name}=True"
    return f"{option.name}={json.dumps(option.value, ensure_ascii=False)}" if option.value else f"`{option.name}`"


class LibraryReporter:
    """Collects the `notes` of one call."""

    def __init__(self, *, shows_progress: bool) -> None:
        self.notes: list[str] = []
        is_watched = "ipykernel" in sys.modules or (sys.stderr is not None and sys.stderr.isatty())
        self._is_shown = shows_progress and is_watched
        self._next_s = time.monotonic() + PROGRESS_AFTER_S

    def note(self, text: str) -> None:
        self.notes.append(word(text, spell_argument))
        _LOG.log(logging.WARNING if as_note(text).is_warning else logging.INFO, "%s", self.notes[-1])

    @contextmanager
    def progress(self, title: str, total: int | None = None, unit: str = "rows") -> Iterator[Progress]:
        """Rewrite one line, which works in a terminal and in a notebook alike, and clear it at the end."""
        width = 0

        def show(count: int) -> None:
            nonlocal width
            if self._is_shown and time.monotonic() >= self._next_s:
                self._next_s = time.monotonic() + PROGRESS_INTERVAL_S
                line = f"{title}: {count:,}{'' if total is None else f' of {total:,}'} {unit}"
                width = max(width, len(line))
                _write(f"\r{line}")

        try:
            yield show
        finally:
            if width:
                _write(f"\r{' ' * width}\r")


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()
