"""A cluster as `elanus up` runs it on this machine."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.services import find_etcd

READY_S_MAX = 60.0


class Up:
    """A running `elanus up`."""

    def __init__(self, directory: Path, *flags: str, ready: bool = True) -> None:
        find_etcd()
        self.log = directory / "up.log"
        self.folder = directory / "cluster"
        command = [sys.executable, "-m", "elanus", "up", "--folder", str(self.folder), "--port", "0"]
        command += [] if "--processes" in flags else ["--processes", "1"]  # regardless of the core count
        with self.log.open("wb") as log:
            self.process = subprocess.Popen([*command, *flags], stdout=log, stderr=log)
        if ready:
            self.wait_until_ready()

    def wait_until_ready(self) -> None:
        self.wait_for("proxy 1", "data 1", "query 2", "streaming 2", "coordinator 2")

    def wait_for(self, *names: str) -> None:
        self.wait_until(lambda output: all(f"{name}: Elanus" in output for name in names))

    def wait_until(self, holds: Callable[[str], bool]) -> None:
        """Wait until the output satisfies `holds`. On timeout, kill the process, which no fixture may own yet."""
        end_s = time.monotonic() + READY_S_MAX
        while not holds(self.said()):
            if self.process.poll() is not None or time.monotonic() > end_s:
                self.process.kill()
                raise AssertionError(self.said())
            time.sleep(0.1)

    def said(self) -> str:
        return self.log.read_text()

    def address(self, proxy: str = "proxy 1") -> str:
        """Return the proxy's client address."""
        return self._told(rf"{proxy}: .* on ([\d.:]+)")

    @property
    def uri(self) -> str:
        return f"http://{self.address()}"

    @property
    def meta(self) -> str:
        return self._told(r"metadata on (\S+),")

    def _told(self, pattern: str) -> str:
        found = re.search(pattern, self.said())
        assert found is not None, self.said()
        return found[1]

    def status(self) -> Any:
        words = [sys.executable, "-m", "elanus", "status", "--meta", self.meta]
        shown = subprocess.run(words, capture_output=True, text=True, check=True).stdout
        assert "coordinator (active)" in shown, shown
        return json.loads(subprocess.run([*words, "--json"], capture_output=True, text=True, check=True).stdout)

    def end(self) -> int:
        self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(60)
        finally:
            self.process.kill()
