"""Matches the patterns of a `.gitignore` as git does: against the bytes of one entry's path, and the last match wins.

A pattern says nothing about what lies below a directory that it matches; the walk does not enter an ignored one.
pathspec's patterns do match below it, which breaks allow-lists, and they lack classes such as `[[:digit:]]`.
"""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from elanus.base.limits import MIB
from elanus.exchange.documents.folders import compose

FILE_BYTES_MAX: Final = MIB
LINE_BYTES_MAX: Final = 4096
_CLASSES: Final = {
    b"alnum": rb"0-9A-Za-z",
    b"alpha": rb"A-Za-z",
    b"blank": rb" \t",
    b"cntrl": rb"\x00-\x1f\x7f",
    b"digit": rb"0-9",
    b"graph": rb"!-~",
    b"lower": rb"a-z",
    b"print": rb" -~",
    b"punct": rb"!-/:-@\[-`{-~",
    b"space": rb" \t\n\r",
    b"upper": rb"A-Z",
    b"xdigit": rb"0-9A-Fa-f",
}
_TOKEN: Final = re.compile(rb"\\.|\[[!^]?+\]?+(?>\[:[a-z]*:\]|\\.|[^\]])*+\]|\*+|.")
"""An escaped byte, a set, stars, or another byte."""
_SET_MEMBER: Final = re.compile(rb"\[:(?P<name>[a-z]*):\]|\\?(?P<first>.)(?:-\\?(?P<last>.))?")


class _Pattern(NamedTuple):
    """`regex` matches a path with a final '/', also that of a file."""

    regex: re.Pattern[bytes]
    is_negated: bool
    needs_directory: bool


class Gitignore:
    """The patterns of one file. As for git, an invalid pattern matches nothing."""

    def __init__(self, content: bytes) -> None:
        self._patterns: list[_Pattern] = []
        for line in _compose(content.removeprefix(codecs.BOM_UTF8)).split(b"\n"):
            if 0 < len(line) <= LINE_BYTES_MAX and not line.startswith(b"#"):
                with suppress(ValueError):
                    self._patterns.append(_compile(line.removesuffix(b"\r")))

    def ignores(self, path: str) -> bool | None:
        """Return whether a file, or a directory with a final '/', is ignored. None if no pattern matches."""
        is_directory = path.endswith("/")
        subject = _compose(os.fsencode(path if is_directory else f"{path}/"))
        for pattern in reversed(self._patterns):
            if (is_directory or not pattern.needs_directory) and pattern.regex.fullmatch(subject):
                return not pattern.is_negated
        return None


def _compose(text: bytes) -> bytes:
    """Patterns match in either Unicode form, as git's do on macOS."""
    return compose(text.decode(errors="surrogateescape")).encode(errors="surrogateescape")


def read_gitignore(directory: Path) -> Gitignore | None:
    """Return the directory's patterns. As for git, a file that cannot be read has no effect."""
    path = directory / ".gitignore"
    with suppress(OSError):
        if path.is_file() and path.stat().st_size <= FILE_BYTES_MAX:
            return Gitignore(path.read_bytes())
    return None


def _compile(line: bytes) -> _Pattern:
    """Raises ValueError if the pattern is invalid."""
    tokens: list[bytes] = _TOKEN.findall(line.removeprefix(b"!"))
    while tokens[-1:] == [b" "]:
        tokens.pop()
    if needs_directory := tokens[-1:] == [b"/"]:
        tokens.pop()
    if b"/" not in b"".join(tokens):
        tokens = [b"**", b"/", *tokens]
    elif tokens[0] == b"/":
        del tokens[0]
    names: list[list[bytes]] = [[]]
    for token in tokens:
        if token in (b"/", rb"\/"):
            names.append([])
        else:
            names[-1].append(token)
    if _is_any_depth(names[-1]):
        names.append([b"*"])  # `data/**` matches what is in `data`, and not `data` itself.
    parts = [None if _is_any_depth(name) else _translate_name(name) for name in names]
    return _Pattern(re.compile(_join(parts, rb"(?:[^/]+/)")), line.startswith(b"!"), needs_directory)


def _is_any_depth(name: Sequence[bytes]) -> bool:
    return len(name) == 1 and name[0].startswith(b"**")


def _translate_name(name: Sequence[bytes]) -> bytes:
    return _join([None if token.startswith(b"*") else _translate_byte(token) for token in name], rb"[^/]") + b"/"


def _join(parts: Sequence[bytes | None], filler: bytes) -> bytes:
    """Concatenate regular expressions, of which None stands for any number of `filler`.

    What lies between two wildcards keeps its first match, so that no pattern takes exponential time.
    """
    runs: list[list[bytes]] = [[]]
    for part in parts:
        if part is None:
            runs.append([])
        else:
            runs[-1].append(part)
    first, *others = map(b"".join, runs)
    if not others:
        return first
    middle = b"".join(b"(?>%s*?%s)" % (filler, run) for run in others[:-1])
    return first + middle + filler + b"*" + others[-1]


def _translate_byte(token: bytes) -> bytes:
    if token == b"?":
        return rb"[^/]"
    if token in (b"\\", b"["):
        raise ValueError("an escape or a set is not complete")
    return _translate_set(token[1:-1]) if token.startswith(b"[") else re.escape(token[-1:])


def _translate_set(content: bytes) -> bytes:
    is_negated = content.startswith((b"!", b"^"))
    members = []
    for member in _SET_MEMBER.finditer(content[1:] if is_negated else content):
        if first := member["first"]:
            last = max(first, member["last"] or first)
            members.append(rb"\x%02x-\x%02x" % (ord(first), ord(last)))
        elif member["name"] in _CLASSES:
            members.append(_CLASSES[member["name"]])
        else:
            raise ValueError("a character class is unknown")
    return b"(?!/)[%s%s]" % (b"^" if is_negated else b"", b"".join(members))
