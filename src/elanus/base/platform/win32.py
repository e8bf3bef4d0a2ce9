"""Typed bindings of the Win32 calls that Python does not expose. A failed call raises OSError with its `winerror`."""

from __future__ import annotations

import ctypes
import sys
from ctypes import POINTER, c_int, c_size_t, c_uint64, c_void_p
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPWSTR
from typing import Any, Final

assert sys.platform == "win32"

GENERIC_READ: Final = 0x8000_0000
GENERIC_WRITE: Final = 0x4000_0000
FILE_SHARE_ALL: Final = 7
CREATE_NEW: Final = 1
OPEN_EXISTING: Final = 3
OPEN_ALWAYS: Final = 4
FILE_ATTRIBUTE_NORMAL: Final = 0x80
FILE_FLAG_BACKUP_SEMANTICS: Final = 0x0200_0000
LOCKFILE_FAIL_IMMEDIATELY: Final = 1
LOCKFILE_EXCLUSIVE_LOCK: Final = 2
PROCESS_QUERY_LIMITED_INFORMATION: Final = 0x1000
TOKEN_QUERY: Final = 8
TOKEN_USER: Final = 1
OWNER_AND_DACL: Final = 5
SE_FILE_OBJECT: Final = 1
SDDL_REVISION: Final = 1
THREAD_PRIORITY_BELOW_NORMAL: Final = -1
THREAD_PRIORITY_LOWEST: Final = -2
MEM_COMMIT_AND_RESERVE: Final = 0x3000
PAGE_READWRITE: Final = 0x04
PAGE_EXECUTE_READ: Final = 0x20

ERROR_INVALID_FUNCTION: Final = 1
ERROR_ACCESS_DENIED: Final = 5
ERROR_SHARING_VIOLATION: Final = 32
ERROR_LOCK_VIOLATION: Final = 33
ERROR_HANDLE_EOF: Final = 38
ERROR_NOT_SUPPORTED: Final = 50
ERROR_INVALID_PARAMETER: Final = 87
ERROR_DELETE_PENDING: Final = 303
ERROR_USER_MAPPED_FILE: Final = 1224


class Overlapped(ctypes.Structure):
    """`OVERLAPPED`, which gives a call its file offset."""

    _fields_ = (("internal", c_void_p), ("internal_high", c_void_p), ("offset", c_uint64), ("event", HANDLE))


class SecurityAttributes(ctypes.Structure):
    """`SECURITY_ATTRIBUTES`."""

    _fields_ = (("length", DWORD), ("descriptor", c_void_p), ("inherit_handle", BOOL))


class MemoryStatus(ctypes.Structure):
    """`MEMORYSTATUSEX`."""

    _fields_ = (("length", DWORD), ("load", DWORD), ("total_physical", c_uint64), ("others", c_uint64 * 6))


class MemoryCounters(ctypes.Structure):
    """`PROCESS_MEMORY_COUNTERS`."""

    _fields_ = (
        ("length", DWORD),
        ("page_faults", DWORD),
        ("peak_working_set", c_size_t),
        ("working_set", c_size_t),
        ("pool_quotas", c_size_t * 4),
        ("private_commit", c_size_t),
        ("peak_private_commit", c_size_t),
    )


_kernel: Final = ctypes.WinDLL("kernel32", use_last_error=True)
_security: Final = ctypes.WinDLL("advapi32", use_last_error=True)
_INVALID_HANDLE: Final = HANDLE(-1).value


def _raise_unless_valid(result: int | None, *_: Any) -> int:
    if not result or result == _INVALID_HANDLE:
        raise ctypes.WinError(ctypes.get_last_error())
    return result


def _raise_if_set(result: int, *_: Any) -> int:
    if result:
        raise ctypes.WinError(result)
    return result


def _bind(function: Any, *arguments: Any, returns: Any = BOOL, check: Any = _raise_unless_valid) -> Any:
    function.argtypes, function.restype = arguments, returns
    if check is not None:
        function.errcheck = check
    return function


_OVERLAPPED: Final = POINTER(Overlapped)
_OUT: Final = c_void_p
"""Any argument that is passed with `ctypes.byref`."""

CloseHandle: Final = _bind(_kernel.CloseHandle, HANDLE)
CreateDirectory: Final = _bind(_kernel.CreateDirectoryW, LPCWSTR, POINTER(SecurityAttributes))
CreateFile: Final = _bind(_kernel.CreateFileW, LPCWSTR, DWORD, DWORD, c_void_p, DWORD, DWORD, HANDLE, returns=HANDLE)
FlushFileBuffers: Final = _bind(_kernel.FlushFileBuffers, HANDLE)
FlushInstructionCache: Final = _bind(_kernel.FlushInstructionCache, HANDLE, c_void_p, c_size_t)
GetCurrentProcess: Final = _bind(_kernel.GetCurrentProcess, returns=HANDLE, check=None)
GetCurrentThread: Final = _bind(_kernel.GetCurrentThread, returns=HANDLE, check=None)
GetDiskFreeSpace: Final = _bind(_kernel.GetDiskFreeSpaceExW, LPCWSTR, _OUT, _OUT, _OUT)
GetProcessMemoryInfo: Final = _bind(_kernel.K32GetProcessMemoryInfo, HANDLE, POINTER(MemoryCounters), DWORD)
GlobalMemoryStatus: Final = _bind(_kernel.GlobalMemoryStatusEx, POINTER(MemoryStatus))
LocalFree: Final = _bind(_kernel.LocalFree, c_void_p, returns=c_void_p, check=None)
LockFile: Final = _bind(_kernel.LockFileEx, HANDLE, DWORD, DWORD, DWORD, DWORD, _OVERLAPPED)
OpenProcess: Final = _bind(_kernel.OpenProcess, DWORD, BOOL, DWORD, returns=HANDLE)
PeekNamedPipe: Final = _bind(_kernel.PeekNamedPipe, HANDLE, c_void_p, DWORD, _OUT, _OUT, _OUT)
ReadFile: Final = _bind(_kernel.ReadFile, HANDLE, c_void_p, DWORD, _OUT, _OVERLAPPED)
SetPriorityClass: Final = _bind(_kernel.SetPriorityClass, HANDLE, DWORD)
SetThreadPriority: Final = _bind(_kernel.SetThreadPriority, HANDLE, c_int)
UnlockFile: Final = _bind(_kernel.UnlockFileEx, HANDLE, DWORD, DWORD, DWORD, _OVERLAPPED)
VirtualAlloc: Final = _bind(_kernel.VirtualAlloc, c_void_p, c_size_t, DWORD, DWORD, returns=c_void_p)
VirtualProtect: Final = _bind(_kernel.VirtualProtect, c_void_p, c_size_t, DWORD, _OUT)

DescriptorFromText: Final = _bind(
    _security.ConvertStringSecurityDescriptorToSecurityDescriptorW, LPCWSTR, DWORD, _OUT, _OUT
)
DescriptorToText: Final = _bind(
    _security.ConvertSecurityDescriptorToStringSecurityDescriptorW, c_void_p, DWORD, DWORD, POINTER(LPWSTR), _OUT
)
GetNamedSecurityInfo: Final = _bind(
    _security.GetNamedSecurityInfoW, LPCWSTR, c_int, DWORD, *[_OUT] * 5, returns=DWORD, check=_raise_if_set
)
GetTokenInformation: Final = _bind(_security.GetTokenInformation, HANDLE, c_int, c_void_p, DWORD, _OUT)
OpenProcessToken: Final = _bind(_security.OpenProcessToken, HANDLE, DWORD, _OUT)
SidToText: Final = _bind(_security.ConvertSidToStringSidW, c_void_p, POINTER(LPWSTR))
