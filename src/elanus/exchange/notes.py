"""What an import tells its user, in a form that the command, the console and the Python functions each word."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import NamedTuple, Self

from elanus.base.errors import ElanusError


class Option(NamedTuple):
    """An option of an import, such as `skip_bad`, and perhaps a value for it. True is that of a flag."""

    name: str
    value: str | bool = ""


type Wording = Callable[[Option], str]
"""Returns a front end's spelling of an option, or "" if it has no such option."""


def spell_flag(option: Option) -> str:
    """Return the option as the command line takes it."""
    flag = f"--{option.name.replace('_', '-')}"
    return f"{flag} {shlex.quote(option.value)}" if option.value and option.value is not True else flag


class Advice:
    """A part of a note that is left out where one of its options does not exist."""

    def __init__(self, *parts: str | Option) -> None:
        self.parts = parts


class NoteKind(Enum):
    """What a note is about."""

    CHOICE = auto()
    ANALYZER = auto()
    """The choice of an analyzer."""
    WARNING = auto()
    """Input is left out, stored values are lost, or a large download follows."""
    SKIPPED_TABLES = auto()
    """A warning that files which may hold rows of the table are left out."""
    DOUBTFUL_ROWS = auto()
    """A warning that rows or their keys may be misread. It says what settles that."""


class Note(str):
    """A note or an error's message. As a string, it has the command's wording."""

    parts: tuple[str | Option | Advice, ...]
    kind: NoteKind

    def __new__(cls, *parts: str | Option | Advice, kind: NoteKind = NoteKind.CHOICE) -> Self:
        note = super().__new__(cls, _join(parts, spell_flag))
        note.parts, note.kind = parts, kind
        return note

    @property
    def is_warning(self) -> bool:
        return self.kind not in (NoteKind.CHOICE, NoteKind.ANALYZER)


def warning(*parts: str | Option | Advice) -> Note:
    """Return a note of the kind `WARNING`."""
    return Note(*parts, kind=NoteKind.WARNING)


def as_note(text: str) -> Note:
    """Return a text as a note. A plain string names no option, and is no warning."""
    return text if isinstance(text, Note) else Note(text)


def word(text: str, wording: Wording) -> str:
    """Return a note or a plain string in a front end's wording."""
    return _join(as_note(text).parts, wording)


@contextmanager
def wording_errors(wording: Wording) -> Iterator[None]:
    """Let errors name a front end's options instead of the command's flags."""
    try:
        yield
    except ElanusError as error:
        if isinstance(error.message, Note):
            error.message = word(error.message, wording)
            error.args = (error.message,)
        raise


def _join(parts: Iterable[str | Option | Advice], wording: Wording) -> str:
    words = []
    for part in parts:
        if isinstance(part, Option):
            words.append(wording(part) or spell_flag(part))
        elif isinstance(part, Advice):
            is_offered = all(wording(option) for option in part.parts if isinstance(option, Option))
            words.append(_join(part.parts, wording) if is_offered else "")
        else:
            words.append(_join(part.parts, wording) if isinstance(part, Note) else part)
    return "".join(words)
