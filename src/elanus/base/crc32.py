"""CRC-32 with zlib's polynomial, the checksum of logs and files.

ISA-L is three times as fast as zlib, which is the fallback on platforms without an ISA-L build.
"""

from __future__ import annotations

try:
    from isal.isal_zlib import crc32 as crc32
except ImportError:
    from zlib import crc32 as crc32
