"""The roles' reply to a prepared read. It imports nothing of Elanus, since `typing` may load it with a protocol."""

from typing import Final

DECLINED: Final = b""


async def read_prepared(self: object, data: bytes) -> bytes:
    """Decline: the caller sends the whole read."""
    return DECLINED
