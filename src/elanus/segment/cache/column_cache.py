"""Memory for what reads have decoded: scalar columns and paths of JSON documents. It can be decoded again, so that
there is a limit for all segments together, and the longest unused goes first."""

from __future__ import annotations

from collections import OrderedDict
from typing import Protocol


class Decoder(Protocol):
    """A segment that keeps what it has decoded."""

    @property
    def decoded_bytes(self) -> int:
        """What that takes now."""
        ...

    def forget_decoded(self) -> None:
        """Free it. Whoever uses some of it goes on."""
        ...


class DecodedMemory:
    """See the module's head. `bytes_max` 0: no limit."""

    def __init__(self, bytes_max: int = 0) -> None:
        self.total_bytes = 0
        self._bytes_max = bytes_max
        self._held: OrderedDict[Decoder, int] = OrderedDict()
        """Longest unused first."""

    def note(self, used: Decoder) -> None:
        """The segment was read."""
        held = used.decoded_bytes
        self.total_bytes += held - self._held.pop(used, 0)
        self._held[used] = held
        while self._bytes_max and self.total_bytes > self._bytes_max:
            oldest, held = self._held.popitem(last=False)
            self.total_bytes -= held
            oldest.forget_decoded()

    def forget(self, gone: Decoder) -> None:
        """The segment is released."""
        self.total_bytes -= self._held.pop(gone, 0)
