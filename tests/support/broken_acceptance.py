"""Mutants of the broker WAL's acceptance rule (`elanus.wal.mq.fencing`), which tests must detect."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from elanus.wal.mq import reader, writer
from elanus.wal.mq.fencing import Claim, FencingState, Kind, accept


def any_open(standing: FencingState, claim: Claim) -> FencingState | None:
    """Mutant rule: fence by the order of calls."""
    return FencingState(claim.term, 0, claim.token) if claim.kind == Kind.OPEN else accept(standing, claim)


def any_number(standing: FencingState, claim: Claim) -> FencingState | None:
    """Mutant rule: accept everything from the current owner, including duplicates and messages after a lost one."""
    if claim.kind == Kind.DATA and claim.term == standing.term:
        return standing._replace(next_number=claim.number + 1)
    return accept(standing, claim)


def any_term(standing: FencingState, claim: Claim) -> FencingState | None:
    """Mutant rule: never fence former owners; each term has its own sequence numbers."""
    if claim.kind == Kind.DATA and claim.term < standing.term:
        return standing
    return accept(standing, claim)


@contextmanager
def rule(instead: Callable[[FencingState, Claim], FencingState | None]) -> Iterator[None]:
    """Replace the acceptance rule of all topic readers."""
    with patch.object(reader, "accept", instead), patch.object(writer, "accept", instead):
        yield


@contextmanager
def trusting_broker_acks() -> Iterator[None]:
    """Mutant: owners treat the broker's acknowledgement as proof of acceptance and never read back a gap."""

    async def believe(self: writer.Ownership, claim: Claim, message: Any) -> Any:
        return message or self.last

    with patch.object(writer.Ownership, "accepted_offset", believe):
        yield
