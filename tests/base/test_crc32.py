"""Both CRC-32 libraries agree, so files are portable between machines."""

from __future__ import annotations

import subprocess
import sys
import zlib

from hypothesis import given
from hypothesis import strategies as st
from isal import isal_zlib

from elanus.base.crc32 import crc32


def test_faster_library_is_used() -> None:
    assert crc32 is isal_zlib.crc32


@given(st.binary(max_size=2000), st.integers(0, 2000), st.integers(0, 2**32 - 1))
def test_checksum_matches_zlib_also_incrementally(data: bytes, middle: int, seed: int) -> None:
    expected = zlib.crc32(data, seed)
    assert crc32(data, seed) == expected
    assert crc32(memoryview(data)[middle:], crc32(data[:middle], seed)) == expected


def test_zlib_is_the_fallback() -> None:
    code = (
        "import sys, zlib; sys.modules['isal'] = None; from elanus.base.crc32 import crc32; print(crc32 is zlib.crc32)"
    )
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "True\n"
