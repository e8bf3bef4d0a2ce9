"""The transport interface, which carries every call between processes.

A process serves its roles at one address. Other processes connect to it per role, and get a client that looks like the
role itself. An address identifies one incarnation of a process; no other ever answers there.

Every implementation must distinguish three outcomes of a call:

1. A reply: the result, or the `ElanusError` that the role raised.
2. `UnavailableError`: the call was definitely not delivered, so it may be retried, here or elsewhere.
3. `ReplyLostError`: the call may have been delivered, and the reply is lost. A caller that is cancelled while waiting
   does not learn the outcome either; the remote role continues, unless the call is read-only (`call_traits`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from elanus.base.errors import UnavailableError


class NotOfferedError(UnavailableError):
    """The remote process runs a release that does not have this call. Nothing was done."""


class ProcessGoneError(UnavailableError):
    """The remote host refused the connection, or another process listens there now. Nothing was done."""


class Transport(Protocol):
    """A process's connection to all other processes."""

    async def serve(self, offered: Mapping[type, object]) -> str:
        """Serve these roles, keyed by protocol, and return the address at which they are reachable. Called once."""
        ...

    def connect[T](self, address: str, protocol: type[T]) -> T:
        """Return a client for the role at `address`, exposing exactly the protocol's methods.

        Nothing is sent before the first call, and the client stays usable after a failed call.
        """
        ...

    async def close(self) -> None:
        """Stop serving and close every connection. Idempotent."""
        ...
