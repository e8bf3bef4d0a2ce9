"""Private directories on Windows, by access control lists in their text form (SDDL)."""

from __future__ import annotations

import ctypes
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import byref, c_void_p
from ctypes.wintypes import DWORD, HANDLE, LPWSTR
from functools import cache
from typing import Final

from elanus.base.platform import win32

assert sys.platform == "win32"

_TRUSTED: Final = frozenset({"SY", "BA", "OW", "CO"})
"""The system, administrators, and two placeholders for the owner."""
_TOKEN_BYTES_MAX: Final = 256


def make_private_directory(path: str) -> None:
    """Create a directory that inherits no access, and passes on to its files only that of this user and the system."""
    with _parsed(f"D:P(A;OICI;FA;;;{_user()})(A;OICI;FA;;;SY)") as descriptor:
        win32.CreateDirectory(path, win32.SecurityAttributes(ctypes.sizeof(win32.SecurityAttributes), descriptor))


def is_private(path: str) -> bool:
    """Return whether the owner and everyone who is granted anything is this user or an administrator."""
    descriptor = c_void_p()
    win32.GetNamedSecurityInfo(
        path, win32.SE_FILE_OBJECT, win32.OWNER_AND_DACL, None, None, None, None, byref(descriptor)
    )
    try:
        owner, _, entries = _text(descriptor).removeprefix("O:").partition("D:")
    finally:
        win32.LocalFree(descriptor)
    fields = [entry.split(";") for entry in re.findall(r"\(([^()]*;[^()]*)", entries)]
    granted = {entry[5] for entry in fields if entry[0] != "D"}
    return bool(granted) and {owner, *granted} <= _TRUSTED | {_user()}  # No list at all admits everyone.


@cache
def _user() -> str:
    """Return this user as SDDL writes it: a SID, or the abbreviation of a built-in account."""
    token, found, sid = HANDLE(), ctypes.create_string_buffer(_TOKEN_BYTES_MAX), LPWSTR()
    win32.OpenProcessToken(win32.GetCurrentProcess(), win32.TOKEN_QUERY, byref(token))
    try:
        win32.GetTokenInformation(token, win32.TOKEN_USER, found, len(found), byref(DWORD()))
    finally:
        win32.CloseHandle(token)
    win32.SidToText(c_void_p.from_buffer(found), byref(sid))
    with _parsed(f"O:{_take(sid)}") as descriptor:
        return _text(descriptor).removeprefix("O:").partition("D:")[0]


@contextmanager
def _parsed(text: str) -> Iterator[c_void_p]:
    descriptor = c_void_p()
    win32.DescriptorFromText(text, win32.SDDL_REVISION, byref(descriptor), None)
    try:
        yield descriptor
    finally:
        win32.LocalFree(descriptor)


def _text(descriptor: c_void_p) -> str:
    text = LPWSTR()
    win32.DescriptorToText(descriptor, win32.SDDL_REVISION, win32.OWNER_AND_DACL, byref(text), None)
    return _take(text)


def _take(text: LPWSTR) -> str:
    """Copy and free a string that Windows allocated."""
    value = text.value or ""
    win32.LocalFree(text)
    return value
