"""Decorators that declare whether an RPC in `contracts` is idempotent, long-running or has a large reply.

Transports, retries and timeouts read these traits, so they need no call lists of their own.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final


class Effect(Enum):
    """The effect of retrying a call whose reply was lost."""

    NOTHING = auto()
    """Read-only: may be retried, and is cancelled when its caller disconnects."""
    SAME = auto()
    """Idempotent: may be retried."""
    REFUSED = auto()
    """A retry may be rejected, or undo other changes made in between.

    Not retried; the caller must check the outcome.
    """
    MORE = auto()
    """A retry applies it twice, as with an insert. Must never be resent."""


@dataclass(frozen=True, slots=True)
class Traits:
    """The properties of an RPC.

    `lasts`: it may take hours and gets a matching timeout. `spills`: its reply may exceed one message.
    `is_raw`: its one argument and its result are MessagePack that the roles encode themselves.
    `is_queued`: it reads rows for a client, and so waits in the callee's queue under that client's name and deadline.
    """

    effect: Effect = Effect.REFUSED
    lasts: bool = False
    spills: bool = False
    is_raw: bool = False
    is_queued: bool = False

    @property
    def reads(self) -> bool:
        """Whether the call is read-only."""
        return self.effect is Effect.NOTHING

    @property
    def is_idempotent(self) -> bool:
        """Whether the call may be retried after a lost reply."""
        return self.effect in (Effect.NOTHING, Effect.SAME)


_ATTRIBUTE: Final = "__call_traits__"


def call[F: Callable[..., Any]](
    effect: Effect, *, lasts: bool = False, spills: bool = False, is_raw: bool = False, is_queued: bool = False
) -> Callable[[F], F]:
    """Return a decorator that attaches these traits to a method."""
    traits = Traits(effect, lasts, spills, is_raw, is_queued)

    def attach(method: F) -> F:
        setattr(method, _ATTRIBUTE, traits)
        return method

    return attach


reads: Final = call(Effect.NOTHING)
idempotent: Final = call(Effect.SAME)


def traits_of(method: Any) -> Traits:
    """Return a protocol method's traits, or the defaults if it declares none."""
    found: Traits = getattr(method, _ATTRIBUTE, Traits())
    return found
