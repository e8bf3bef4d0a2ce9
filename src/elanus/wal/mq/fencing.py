"""The acceptance rule of the message queue WAL, which owners and readers all evaluate in the same way.

A broker totally orders messages, but any client may append: a superseded owner that does not know it yet, or a producer
that resends a message that had arrived. So the order alone does not define the log's content. This rule over the order
does, and it needs no fencing by the broker:

    open(t)       is accepted if t is above the current term; t then becomes the current term
    data(t, n)    is accepted if t is the current term and n is its next message number, from 0
    all else      is ignored

All readers that start at the beginning get the same result. So does a reader that starts at an accepted message, as in
a truncated log, if it uses `CUT` instead of `WHOLE`: data of a higher term proves that the term's open came before the
start, because an owner sends no data until its open is accepted. If such a log does start with a message that was not
accepted, the wrongly accepted data belongs to lower terms than the true one at that point. A reader that asks for
records after a position that the log still holds never sees it.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple


class Kind(IntEnum):
    """The type of a message."""

    OPEN = 1
    """The sender claims ownership of the log from here on."""
    DATA = 2
    MARK = 3
    """A read barrier, never accepted. A reader that reaches its own mark has read everything that preceded it."""


RESTART: Final = 1
"""The number of an OPEN whose owner gives up all earlier records. The rule ignores it, and so do earlier releases."""


class Claim(NamedTuple):
    """The header fields of a message that the rule evaluates."""

    kind: Kind
    term: int
    number: int
    """For DATA, the number of earlier messages in the term. For OPEN, 0 or `RESTART`."""
    token: int
    """A 64-bit id of the sender's attempt.

    It distinguishes an owner's own OPEN, and duplicates of it, from another OPEN with the same term.
    """


class FencingState(NamedTuple):
    """The state of the rule after the messages so far."""

    term: int = 0
    next_number: int = 0
    opener: int = 0
    """Token of the OPEN that started the term; 0 if that message was truncated."""
    cut: bool = False
    """Whether reading started after the log's first message."""


WHOLE: Final = FencingState()
CUT: Final = FencingState(cut=True)


def accept(standing: FencingState, claim: Claim) -> FencingState | None:
    """Return the state after an accepted message, or None if the message is ignored."""
    kind, term, number, token = claim
    if kind == Kind.OPEN and term > standing.term:
        return FencingState(term, 0, token, standing.cut)
    if kind != Kind.DATA:
        return None
    if (term, number) == (standing.term, standing.next_number):
        return standing._replace(next_number=number + 1)
    if standing.cut and term > standing.term:
        return FencingState(term, number + 1, 0, standing.cut)
    return None
