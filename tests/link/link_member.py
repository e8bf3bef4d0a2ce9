"""A subprocess that serves the conformance suite's role on a port and prints its address."""

from __future__ import annotations

import asyncio
import sys

from elanus.base.runtime.system import real_runtime
from elanus.link.transport import Link, StreamTransport
from elanus.testing.conformance.transport import Desk, Postman


async def main() -> None:
    runtime = real_runtime(lambda name, error: None)
    link = Link(f"127.0.0.1:{sys.argv[1]}", "cluster", keep_alive_s=0.5)
    transport = StreamTransport(link, runtime, report=print, observe=lambda *_: None)
    print(await transport.serve({Postman: Desk()}), flush=True)
    await asyncio.Event().wait()


asyncio.run(main())
