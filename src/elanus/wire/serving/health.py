"""The `grpc.health.v1` service: Check and Watch."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final

CHECK: Final = "/grpc.health.v1.Health/Check"
WATCH: Final = "/grpc.health.v1.Health/Watch"
_SERVING: Final = b"\x08\x01"
_NOT_SERVING: Final = b"\x08\x02"


class Health:
    """Reports SERVING until `stopping` is set, except while `is_shedding`, which also ends a watch's connection."""

    def __init__(self) -> None:
        self.stopping = asyncio.Event()
        self.is_shedding = False

    async def check(self, data: bytes, call: Any) -> bytes:
        """Return the current serving status."""
        return _NOT_SERVING if self.stopping.is_set() or self.is_shedding else _SERVING

    async def watch(self, data: bytes, call: Any) -> AsyncIterator[bytes]:
        """Yield the current serving status, and again when the server stops."""
        if not self.stopping.is_set() and not self.is_shedding:
            yield _SERVING
            await self.stopping.wait()
        yield _NOT_SERVING
