"""A cluster as `elanus up` runs it on this machine."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.launcher import LocalCluster
from tests.support.services import find_etcd


class Up(LocalCluster):
    """A running `elanus up`."""

    def __init__(self, directory: Path, *flags: str, ready: bool = True) -> None:
        find_etcd()
        super().__init__(directory / "cluster", *flags)
        if ready:
            self.wait_until_ready()

    def wait_until_ready(self) -> None:
        self.wait_for("proxy 1", "data 1", "query 2", "streaming 2", "coordinator 2")

    def status(self) -> Any:
        words = [sys.executable, "-m", "elanus", "status", "--meta", self.meta]
        shown = subprocess.run(words, capture_output=True, text=True, check=True).stdout
        assert "coordinator (active)" in shown, shown
        return json.loads(subprocess.run([*words, "--json"], capture_output=True, text=True, check=True).stdout)
