"""How tests and benchmarks start and stop the processes of servers."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

import psutil  # type: ignore[import-untyped]

from elanus.access.passwords import DEFAULT_ROOT_PASSWORD
from elanus.base.platform import SYSTEM
from tests.support.waiting import wait_until

ELANUS: Final = (sys.executable, "-m", "elanus")
STOP_S_MAX: Final = 12.0
CLUSTER_STOP_S_MAX: Final = 60.0


def serve_words(data: Path | str, *flags: str) -> list[str]:
    """Return the arguments of `elanus serve`: by default one process, on a free port, and without a metrics port."""
    defaults = {"--port": "0", "--metrics-port": "-1", "--processes": "1"}
    return ["serve", "--data", str(data), *_with_defaults(flags, defaults)]


def _with_defaults(flags: Sequence[str], defaults: Mapping[str, str]) -> list[str]:
    words = list(flags)
    for flag, value in defaults.items():
        if flag not in flags:
            words += [flag, value]
    return words


def name_root_password(flags: Sequence[str]) -> dict[str, str]:
    """Return the variable with which a server that these flags give access control lets `root:Milvus` in."""
    has_access = any(flag == "--access" or "access.enabled=" in flag for flag in flags)
    return (
        {"ELANUS_ROOT_PASSWORD": DEFAULT_ROOT_PASSWORD} if has_access and "--reset-root-password" not in flags else {}
    )


def launch(
    command: Sequence[str], log: IO[Any], environment: Mapping[str, str] = os.environ, **options: Any
) -> subprocess.Popen[str]:
    """Start a process in a group of its own, with its output in `log`. `options` override those given to `Popen`."""
    options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **SYSTEM.own_process_group, **options}
    return subprocess.Popen(command, env=environment, encoding="utf-8", **options)


def stop(process: subprocess.Popen[str], within_s: float = STOP_S_MAX) -> int:
    """Ask a process to stop, and return its exit code. If it is late, kill it and raise TimeoutExpired."""
    SYSTEM.request_stop(process)
    try:
        return process.wait(within_s)
    finally:
        kill(process)


def kill(process: subprocess.Popen[str]) -> None:
    """Kill a process, but not its children, and wait for it."""
    process.kill()
    process.wait()
    if process.stdout is not None:
        process.stdout.close()


class LocalCluster:
    """An `elanus up` on a free port, with one process for each proxy unless the flags say otherwise."""

    def __init__(self, folder: Path, *flags: str) -> None:
        self.folder = folder
        self.log = folder.with_suffix(".log")
        self.log.parent.mkdir(parents=True, exist_ok=True)
        command = [*ELANUS, "up", "--folder", str(folder), *_with_defaults(flags, {"--port": "0", "--processes": "1"})]
        with self.log.open("wb") as log:
            environment = {**name_root_password(flags), **os.environ}
            self.process = launch(command, log, environment, start_new_session=False)  # so that Ctrl-C reaches it

    def said(self) -> str:
        """Return the output so far."""
        return self.log.read_text()

    def wait_for(self, *names: str) -> None:
        """Wait until these processes serve, such as "proxy 1"."""
        self.wait_until(lambda output: all(f"{name}: Elanus" in output for name in names))

    def wait_until(self, holds: Callable[[str], bool]) -> None:
        """Wait until the output satisfies `holds`. Otherwise kill the cluster, which no fixture may own yet."""
        try:
            wait_until(lambda: holds(self.said()) or self.process.poll() is not None, self.said)
            assert holds(self.said()), self.said()
        except AssertionError:
            self.kill()
            raise

    def address(self, proxy: str = "proxy 1") -> str:
        """Return a proxy's client address."""
        return self._find(rf"{proxy}: Elanus .* on ([\d.:]+)")

    @property
    def uri(self) -> str:
        """The URI of the first proxy."""
        return f"http://{self.address()}"

    @property
    def meta(self) -> str:
        """The URL of the metadata store."""
        return self._find(r"metadata on (\S+),")

    def _find(self, pattern: str) -> str:
        match = re.search(pattern, self.said())
        assert match is not None, self.said()
        return match[1]

    def end(self) -> int:
        """Stop the cluster, and return its exit code."""
        return stop(self.process, CLUSTER_STOP_S_MAX)

    def kill(self) -> None:
        """Kill all of the cluster's processes."""
        if self.process.poll() is not None:
            return
        children = psutil.Process(self.process.pid).children(recursive=True)
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()
        kill(self.process)
        psutil.wait_procs(children, timeout=CLUSTER_STOP_S_MAX)
