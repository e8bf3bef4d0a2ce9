"""Inspects well-known binary (WKB) geometries without recursion, before GEOS reads them.

GEOS recurses once per nesting level, so a deep collection overflows the stack and ends the process. It also reads
curved types, on which its predicates fail.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

POINT: Final = 1
LINE: Final = 2
POLYGON: Final = 3
COLLECTION: Final = 7
_HAS_Z: Final = 0x8000_0000
_HAS_M: Final = 0x4000_0000
_HAS_SRID: Final = 0x2000_0000
_COUNTS: Final = (struct.Struct(">I"), struct.Struct("<I"))


class Outline(NamedTuple):
    """The structure of a geometry: its nesting depth, and the byte ranges of its points, lines and polygons."""

    depth: int
    parts: list[tuple[int, int]]

    def flattened(self, wkb: bytes) -> bytes:
        """Return a collection of the same parts without nesting, which covers the same points."""
        head = struct.pack("<BII", 1, COLLECTION, len(self.parts))
        return b"".join([head, *(wkb[start:end] for start, end in self.parts)])


def outline_of(wkb: bytes) -> Outline | None:
    """Return the outline of ISO or extended WKB, or None if it is malformed or contains a curved type."""
    depth, at = 0, 0
    parts: list[tuple[int, int]] = []
    unread = [1]  # Members still to be read, for each open collection.
    try:
        while unread:
            if not unread[-1]:
                unread.pop()
                continue
            unread[-1] -= 1
            depth = max(depth, len(unread))
            start, count_at = at, _COUNTS[wkb[at]].unpack_from
            (code,) = count_at(wkb, at + 1)
            extra, kind = divmod(code & 0xFFFF, 1000)
            point_bytes = 8 * (2 + bool(extra in (1, 3) or code & _HAS_Z) + bool(extra in (2, 3) or code & _HAS_M))
            at += 9 if code & _HAS_SRID else 5
            if not POINT <= kind <= COLLECTION:
                return None
            if kind == POINT:
                at += point_bytes
            else:
                (count,), at = count_at(wkb, at), at + 4
                if kind > POLYGON:
                    unread.append(count)
                    continue
                if kind == LINE:
                    at += count * point_bytes
                for _ in range(count if kind == POLYGON else 0):
                    at += 4 + count_at(wkb, at)[0] * point_bytes
            parts.append((start, at))
    except IndexError, struct.error:
        return None
    return Outline(depth, parts) if at <= len(wkb) else None
