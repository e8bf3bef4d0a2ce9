"""What counts in a log on a broker: the one rule that its owners, openers and readers all compute.

A broker keeps messages in one order for everybody, but anybody may append: an owner that was superseded and does not
know it yet, or a client that sends again what had arrived. So the order alone does not say what the log holds; this
rule over the order does, and no fencing by the broker is needed:

    open(t)       counts if t is above the current term; t is the current term from then on
    data(t, n)    counts if t is the current term and n is its next number, from 0
    all else      is ignored

Whoever reads from the beginning comes to the same result. So does whoever begins at a message that counted, as a
truncated log does, with `CUT` instead of `WHOLE`: data of a term above the current one prove that their open stood
before the beginning, as an owner sends none before its open has counted. Should such a log begin with a message that
did not count after all, then the data taken wrongly belong to lower terms than the true one there: whoever asks for
records above some position that the log still holds is not shown them.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple


class Kind(IntEnum):
    """What a message is for."""

    OPEN = 1
    """Its sender wants to own the log from here on."""
    DATA = 2
    MARK = 3
    """Never counts. Whoever reads up to its own mark has read all that was in the log before."""


class Claim(NamedTuple):
    """The part of a message that the rule looks at."""

    kind: Kind
    term: int
    number: int
    """Of DATA: how many messages of the term come before."""
    token: int
    """Names the sender's attempt, 64 bits: by it an opener knows its own OPEN, and a copy of it, from that of another
    one with the same term."""


class Standing(NamedTuple):
    """What all messages so far amount to."""

    term: int = 0
    next_number: int = 0
    opener: int = 0
    """Token of the OPEN that began the term; 0 where that was cut off."""
    cut: bool = False
    """Reading did not begin with the log's first message."""


WHOLE: Final = Standing()
CUT: Final = Standing(cut=True)


def accept(standing: Standing, claim: Claim) -> Standing | None:
    """The standing after a message that counts; None if it is to be ignored."""
    kind, term, number, token = claim
    if kind == Kind.OPEN and term > standing.term:
        return Standing(term, 0, token, standing.cut)
    if kind != Kind.DATA:
        return None
    if (term, number) == (standing.term, standing.next_number):
        return standing._replace(next_number=number + 1)
    if standing.cut and term > standing.term:
        return Standing(term, number + 1, 0, standing.cut)
    return None
