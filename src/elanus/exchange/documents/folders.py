"""What the field `folder` of a passage holds: a directory's absolute path, or a name that the user has chosen.

A name is never absolute, on any system. So no client takes it for a directory that has moved.
"""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from itertools import filterfalse
from pathlib import Path
from typing import Final

from elanus.base.errors import ElanusError
from elanus.base.platform import SYSTEM
from elanus.exchange.notes import Note, Option

NAME_CHARACTERS_MAX: Final = 1024
MAY_BE_DIRECTORY: Final = r'(folder like "/%" or folder like "_:%" or (folder >= "\\" and folder < "]"))'
"""A filter that holds for every directory, and for hardly any name."""
_ABSOLUTE: Final = re.compile(r"[/\\]|[A-Za-z]:[/\\]")


def is_directory(folder: str) -> bool:
    """Return whether a stored folder is a path, and not a name."""
    return _ABSOLUTE.match(folder) is not None


def check_folder_name(name: str) -> None:
    """Raise ElanusError unless passages can be stored under this name."""
    if not isinstance(name, str):
        raise TypeError(f"folder must be a string, not {type(name).__name__}")
    if not name.strip():
        problem = "is empty"
    elif is_directory(name):
        problem = "is an absolute path"
    elif len(name) > NAME_CHARACTERS_MAX:
        problem = f"is longer than {NAME_CHARACTERS_MAX:,} characters"
    elif any(unicodedata.category(character) in ("Cc", "Cs") for character in name):
        problem = "has a control character"
    else:
        return
    raise ElanusError(Note(Option("folder"), f" {problem}: pass a name such as a user's id, or leave it out"))


def stored_name(path: str | os.PathLike[str]) -> str:
    """Return a path as valid Unicode, with escapes for the bytes of a name in another encoding."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")


def resolve_directory(path: str | os.PathLike[str]) -> Path:
    """Return a directory's absolute path, without links, and as the system itself spells it."""
    return Path(SYSTEM.canonical_path(os.fspath(Path(path).resolve())))


def is_missing(name: str) -> bool:
    """Return whether it is certain that nothing exists at a path, which is in the form of `stored_name`."""
    try:
        os.lstat(name)
    except FileNotFoundError, NotADirectoryError:
        return os.sep == "\\" or "\\x" not in name
    except OSError, ValueError:
        return False
    return False


class Spellings:
    """Finds the stored paths that name a directory, as in another case, in another Unicode form or through a link."""

    def __init__(self, stored: Iterable[str] = ()) -> None:
        self.stored = sorted(stored)
        self._identities = {folder: _identify(folder) for folder in self.stored}

    def find(self, root: Path) -> list[str]:
        """Return the directory's stored paths, its own first, or else its own, by which it is known from now on."""
        own = stored_name(root)
        identity = _identify(own)
        found = [
            folder
            for folder, other in self._identities.items()
            if folder == own or (other is not None and (other == identity or _are_one_entry(folder, own)))
        ]
        if not found:
            self._identities[own] = identity
        first, *others = sorted(found, key=lambda folder: (folder != own, _has_link(folder))) or [own]
        # The others' passages are deleted. A link may have pointed at another directory when those were written.
        return [first, *filterfalse(_has_link, others)]


def _has_link(path: str) -> bool:
    return any(os.path.islink(part) for part in (Path(path), *Path(path).parents))


def _identify(path: str) -> tuple[int, int] | None:
    """Return the device and the inode, or None. Some drivers give every file the inode 0."""
    with suppress(OSError, ValueError):
        status = os.stat(path)
        return status.st_dev, status.st_ino or hash(path)
    return None


def _are_one_entry(one: str, other: str) -> bool:
    """Compare two existing paths by their parents' listings, since FUSE gives each spelling an inode of its own."""
    return _fold(one) == _fold(other) and _spell_as_listed(Path(one)) == _spell_as_listed(Path(other))


def _spell_as_listed(path: Path) -> Path:
    if path == path.parent:
        return path
    names = []
    with suppress(OSError):
        names = [name for name in os.listdir(path.parent) if _fold(name) == _fold(path.name)]
    return _spell_as_listed(path.parent) / (names[0] if len(names) == 1 else path.name)


def _fold(path: str) -> str:
    return compose(path).casefold()


def compose(path: str) -> str:
    """Return a path or a pattern in the Unicode form that keyboards type. macOS's Finder writes the other one."""
    return unicodedata.normalize("NFC", path)
