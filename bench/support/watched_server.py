"""A script that runs like `elanus`, with a heartbeat on its event loop that logs each long hold.

The server's own watch ticks four times a second, and so misses most holds below 250 ms.
"""

from __future__ import annotations

import asyncio
import re
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple

TICK_S: Final = 0.002
LOGGED_S_MIN: Final = 0.005


class Hold(NamedTuple):
    """The time between two beats that ended at `at_s` of the monotonic clock.

    `cpu_ms` is what the loop's thread computed meanwhile. `wall_ms` adds its waits, as for the GIL or for a core.
    """

    at_s: float
    cpu_ms: float
    wall_ms: float


def read_holds(log: Path) -> list[Hold]:
    """Return the holds in a server's log."""
    lines = re.findall(r"^hold (\S+) (\S+) (\S+)$", log.read_text(encoding="utf-8", errors="replace"), re.MULTILINE)
    return [Hold(*map(float, line)) for line in lines]


def _beat(loop: asyncio.AbstractEventLoop, before_s: float, computed_s: float) -> None:
    now_s, cpu_s = time.monotonic(), time.thread_time()
    if now_s - before_s >= LOGGED_S_MIN:
        sys.stderr.write(f"hold {now_s:.3f} {1000 * (cpu_s - computed_s):.1f} {1000 * (now_s - before_s):.1f}\n")
    loop.call_later(TICK_S, _beat, loop, now_s, cpu_s)


def main() -> None:
    from elanus.app import entry_point
    from elanus.base.platform import event_loop

    create_loop = event_loop.new_event_loop

    def create_watched_loop() -> asyncio.AbstractEventLoop:
        loop = create_loop()
        loop.call_soon(_beat, loop, time.monotonic(), time.thread_time())
        return loop

    event_loop.new_event_loop = create_watched_loop  # Before the server's modules import it.
    entry_point.main()


if __name__ == "__main__":
    main()
