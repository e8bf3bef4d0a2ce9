"""Decorators that say, in `nodes.contracts`, whether a call may be repeated, lasts long or answers much.

Transports, retries and time limits read them from there, so that they need no lists of calls of their own.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, TypeVar

F = TypeVar("F", bound=Callable[..., Any])


class Effect(Enum):
    """What happens when a call is made a second time, because the answer to the first was lost."""

    NOTHING = auto()
    """The call only reads: it may be repeated, and it is cancelled when its caller is gone."""
    SAME = auto()
    """The outcome is the same as of one call: it may be repeated."""
    REFUSED = auto()
    """The second call may be refused, or undo what others did in between: it is not repeated, and a caller without an
    answer has to find out what happened."""
    MORE = auto()
    """It is done twice, as an insert is: it must never be sent again."""


@dataclass(frozen=True, slots=True)
class Traits:
    """`lasts`: the call may take hours, and gets a time limit to match. `spills`: its answer may be too large for one
    message. `has_substitute`: the caller has an older answer to go on with, and so is told soon of a failure."""

    effect: Effect = Effect.REFUSED
    lasts: bool = False
    spills: bool = False
    has_substitute: bool = False

    @property
    def reads(self) -> bool:
        """Whether it changes nothing."""
        return self.effect is Effect.NOTHING

    @property
    def is_repeatable(self) -> bool:
        """Whether it may be made again when its answer was lost."""
        return self.effect in (Effect.NOTHING, Effect.SAME)


_ATTRIBUTE: Final = "__call_traits__"


def call(
    effect: Effect, *, lasts: bool = False, spills: bool = False, has_substitute: bool = False
) -> Callable[[F], F]:
    """Gives the method below these traits."""
    traits = Traits(effect, lasts, spills, has_substitute)

    def said(method: F) -> F:
        setattr(method, _ATTRIBUTE, traits)
        return method

    return said


reads: Final = call(Effect.NOTHING)
repeatable: Final = call(Effect.SAME)


def traits_of(method: Any) -> Traits:
    """The traits of a method of a protocol; the defaults where it has none."""
    found: Traits = getattr(method, _ATTRIBUTE, Traits())
    return found
