"""How delegators ask query nodes: each for itself, or those of one read of several shards together.

Together, what is asked of the same query node at about the same time goes there in one call, which costs less than
many. Only parts of one read do so: a call is answered when the slowest of its parts is, and no read should wait for
others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple, ParamSpec, TypeVar, cast

from elanus.base.errors import ElanusError, ReplyLostError
from elanus.base.runtime.futures import open_outcome, settle
from elanus.base.runtime.interfaces import Clock
from elanus.model.reads import Found, Hits
from elanus.nodes.protocols.contracts import Query, SegmentRead
from elanus.nodes.protocols.reads import ReadAnswer, SegmentReads, asked, asked_each
from elanus.nodes.protocols.transport import NotOfferedError

P = ParamSpec("P")
R = TypeVar("R")

TURNS: Final = 2
"""So many turns of the event loop the first part waits for others: a shard that has growing rows, too, or several nodes
to ask, asks a turn later than one that has not."""


class Asking:
    """How a delegator asks query nodes: by a call of its own for each read."""

    def search(self, node: Query, read: SegmentRead) -> Awaitable[Hits]:
        """The node's hits."""
        return node.search(read)

    def query(self, node: Query, read: SegmentRead) -> Awaitable[Found]:
        """What the node finds."""
        return node.query(read)

    def before(self, growing: Callable[P, Awaitable[R]]) -> Callable[P, Awaitable[R]]:
        """`growing`, which reads what is here, once query nodes are at work."""
        return growing


ALONE: Final = Asking()


class _Part(NamedTuple):
    """What another shard asks of the same node, and what will hold the answer."""

    read: SegmentRead
    answer: asyncio.Future[Any]


class Together(Asking):
    """For the shards of one read, which end together: whoever asks a node first asks for the others, too."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._waiting: dict[Query, list[_Part]] = {}
        """By node that will be asked soon, what goes along with the first part."""

    def search(self, node: Query, read: SegmentRead) -> Awaitable[Hits]:
        return cast("Awaitable[Hits]", self._ask(node, read))

    def query(self, node: Query, read: SegmentRead) -> Awaitable[Found]:
        return cast("Awaitable[Found]", self._ask(node, read))

    def before(self, growing: Callable[P, Awaitable[R]]) -> Callable[P, Awaitable[R]]:
        async def later(*positional: P.args, **named: P.kwargs) -> R:
            while self._waiting:
                await self._clock.sleep(0)
            await self._clock.sleep(0)  # Sockets are written between two turns of the loop.
            return await growing(*positional, **named)

        return later

    async def _ask(self, node: Query, read: SegmentRead) -> Hits | Found:
        if node in self._waiting:
            part = _Part(read, open_outcome())
            self._waiting[node].append(part)
            return cast("Hits | Found", await part.answer)
        others: list[_Part] = []
        self._waiting[node] = others
        try:
            own, *further = await self._answers(node, read, others)
            for part, answer in zip(others, further, strict=True):
                settle(part.answer, answer)
        except BaseException as error:
            for part in others:
                settle(part.answer, error.copy() if isinstance(error, ElanusError) else ReplyLostError("no answer"))
            raise
        if isinstance(own, ElanusError):
            raise own
        return own

    async def _answers(self, node: Query, read: SegmentRead, others: Sequence[_Part]) -> Sequence[ReadAnswer]:
        """The answer to the read, and those to what others have asked by the time that it is sent."""
        try:
            for _ in range(TURNS):
                await self._clock.sleep(0)
        finally:
            del self._waiting[node]
        if not others:
            return [await asked(node, read)]
        reads = SegmentReads.of([read, *(part.read for part in others)])
        try:
            return await node.read_segments(reads)
        except NotOfferedError:  # It is of an older release.
            return await asked_each(node, reads)
