"""Zones for `hosts`: each is a bridge, joined to the machine's bridge by a trunk that delays frames or drops them.

The kernel may lack netem, so a process forwards the frames between two TAP devices: `python -m tests.cluster.zones`.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque

from tests.cluster.hosts import ZONE_BRIDGE, enter_namespace, run

TRUNK_DELAY_S = 0.001
"""A frame between two zones crosses two trunks."""
_SET_INTERFACE, _TAP_WITHOUT_HEADER = 0x400454CA, 0x1002
_FRAME_BYTES_MAX = 65_536


class Zone:
    """The network namespace `name`, with the bridge `ZONE_BRIDGE` and its trunk to the machine's bridge `core`.

    In the machine's namespace, connection tracking would see each frame on both bridges, and redirect none.
    """

    def __init__(self, name: str, core: str) -> None:
        self.name = name
        inside = ("ip", "-n", name)
        run("ip", "netns", "add", name)
        run(*inside, "link", "add", ZONE_BRIDGE, "up", "type", "bridge")
        for ip, bridge in ((("ip",), core), (inside, ZONE_BRIDGE)):
            run(*ip, "tuntap", "add", name, "mode", "tap")
            run(*ip, "link", "set", name, "master", bridge, "up")
        self._relay: subprocess.Popen[bytes] | None = None
        self.mend()

    def mend(self) -> None:
        """Start to forward frames."""
        self._relay = subprocess.Popen([sys.executable, "-m", __name__, self.name])

    def cut(self) -> None:
        """Drop all frames between the zone and everything else."""
        if self._relay is not None:
            self._relay.kill()
            self._relay.wait()

    def close(self) -> None:
        """Remove the devices."""
        self.cut()
        run("ip", "link", "del", self.name)
        run("ip", "netns", "del", self.name)


def _open_tap(name: str) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, _SET_INTERFACE, struct.pack("16sH", name.encode(), _TAP_WITHOUT_HEADER))
    return descriptor


def relay(one: int, other: int) -> None:
    """Forward frames in both directions, each after `TRUNK_DELAY_S`."""
    delayed: deque[tuple[float, int, bytes]] = deque()
    while True:
        wait_s = max(0.0, delayed[0][0] - time.monotonic()) if delayed else None
        for source in select.select([one, other], [], [], wait_s)[0]:
            frame = os.read(source, _FRAME_BYTES_MAX)
            delayed.append((time.monotonic() + TRUNK_DELAY_S, one + other - source, frame))
        while delayed and delayed[0][0] <= time.monotonic():
            os.write(*delayed.popleft()[1:])


if __name__ == "__main__":
    outer = _open_tap(sys.argv[1])
    enter_namespace(sys.argv[1])
    relay(outer, _open_tap(sys.argv[1]))
