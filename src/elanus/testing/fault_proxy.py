"""A TCP proxy that injects seeded faults between a real client and a real server.

Any SDK can be pointed at it. The client then sees what networks and restarts cause: slow calls, connections that break
before the request is delivered, and replies that are lost after the call was executed. Faults follow from the seed and
the order of the chunks, so runs are similar but not identical, since real time is not deterministic.
"""

from __future__ import annotations

import asyncio
import random
from typing import Final

import msgspec

CHUNK_BYTES: Final = 64 * 1024


class Outage(msgspec.Struct, frozen=True, kw_only=True):
    """The probability of each fault per chunk of bytes (about one message); all 0 means no faults.

    `delay_s` is the maximum delay. `restart_every_s` is the approximate interval between server restarts (0: never).
    """

    seed: int = 0
    delayed: float = 0.0
    delay_s: float = 0.2
    refused: float = 0.0
    reply_lost: float = 0.0
    restart_every_s: float = 0.0


CALM: Final = Outage()


class FaultProxy:
    """Listens on its own port and forwards to the server at `behind`, injecting faults."""

    def __init__(self) -> None:
        self.behind: tuple[str, int] | None = None
        self.address = ""
        self._outage = CALM
        self._rng = random.Random(0)
        self._server: asyncio.Server | None = None
        self._open: dict[asyncio.StreamWriter, None] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}

    async def start(self, host: str = "127.0.0.1") -> None:
        """Listen on a free port."""
        self._server = await asyncio.start_server(self._accept, host, 0)
        self.address = "{}:{}".format(*self._server.sockets[0].getsockname()[:2])

    def meet(self, outage: Outage) -> None:
        """Inject these faults from now on."""
        self._outage = outage
        self._rng = random.Random(outage.seed)

    def cut(self) -> None:
        """Break every connection now."""
        for writer in tuple(self._open):
            writer.transport.abort()

    async def close(self) -> None:
        """Stop listening and break every connection."""
        if self._server is not None:
            self._server.close()
        self.cut()
        for task in tuple(self._tasks):
            task.cancel()
        if self._tasks:
            await asyncio.wait(tuple(self._tasks))

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.behind is None:
            writer.transport.abort()
            return
        try:
            there_reader, there_writer = await asyncio.open_connection(*self.behind)
        except OSError:
            writer.transport.abort()
            return
        self._open[writer] = self._open[there_writer] = None
        passing = [
            asyncio.create_task(self._pass(reader, there_writer, writer, is_reply=False)),
            asyncio.create_task(self._pass(there_reader, writer, there_writer, is_reply=True)),
        ]
        for task in passing:
            self._tasks[task] = None
            task.add_done_callback(lambda ended: self._tasks.pop(ended, None))

    async def _pass(
        self, source: asyncio.StreamReader, target: asyncio.StreamWriter, back: asyncio.StreamWriter, *, is_reply: bool
    ) -> None:
        try:
            while chunk := await source.read(CHUNK_BYTES):
                if await self._breaks(is_reply):
                    break
                target.write(chunk)
                await target.drain()
        except OSError:
            pass
        finally:
            for writer in (target, back):
                self._open.pop(writer, None)
                writer.transport.abort()

    async def _breaks(self, is_reply: bool) -> bool:
        """Possibly delay a chunk, and return whether the connection breaks at it."""
        outage, rng = self._outage, self._rng
        if outage.delayed and rng.random() < outage.delayed:
            await asyncio.sleep(rng.random() * outage.delay_s)
        likely = outage.reply_lost if is_reply else outage.refused
        return bool(likely) and rng.random() < likely
