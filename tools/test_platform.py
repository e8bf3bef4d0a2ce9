"""Run the tests that work on every operating system: `python tools/test_platform.py [--wine] [PYTEST ARGUMENTS]`.

They need only the installed package, pytest, hypothesis and psutil. With `--wine`, they run on Windows's Python under
Wine, from the built wheel, and a store also travels from Linux to Wine and back.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from subprocess import PIPE, STDOUT

ROOT = Path(__file__).resolve().parents[1]
WINE = ROOT / ".services" / "wine"
RUN_S_MAX = 1500.0
OUTPUT_S_MAX = 2.0
PYTEST = ("-m", "pytest", "--tb=short", "--durations=8", "--disable-plugin-autoload", "-p", "elanus.testing.plugin")
"""If pytest found our plugin by itself, it would rewrite the assertions of the whole package, which takes seconds."""
END_TO_END = "tests/portability/test_end_to_end.py"
GRAPH_KERNEL = "tests/index/native/test_graph_kernel.py"
TEXT_KERNEL = "tests/text/test_text_kernel.py"
GROUPS = {
    "platform and storage": [
        "tests/portability/test_system.py",
        "tests/portability/test_loopback.py",
        "tests/objects/test_objects_conformance.py::test_case",
        "tests/meta/test_conformance.py::test_case",
        "tests/wal/test_conformance.py::test_file_on_the_real_disk",
        "tests/wal/test_kill.py",
        "tests/functions/test_encoders.py::test_prompts",
        "tests/app/test_stored.py::test_a_store_opens_with_all_acknowledged_rows[2]",
    ],
    "commands and console": [END_TO_END, "-k", "import_export or console"],
    "indexes": [END_TO_END, GRAPH_KERNEL, TEXT_KERNEL, "-k", "every_index or well_formed or misrank or same_tokens"],
    "servers": [END_TO_END, "-k", "not (import_export or console or every_index)"],
}
"""Pytest's arguments for each group. Two groups run at a time."""


def run(name: str, command: Sequence[str | Path]) -> bool:
    """Run a command, print its output at the end, and return whether it succeeded.

    It waits for the process, not for the end of its output: a Windows process whose parent exits while creating it
    stays suspended for ever, and holds the pipe open.
    """
    began, output = time.monotonic(), list[bytes]()
    process = subprocess.Popen(command, cwd=ROOT, stdin=PIPE, stdout=PIPE, stderr=STDOUT, bufsize=0)
    assert process.stdin is not None and process.stdout is not None
    process.stdin.close()
    chunks = iter(partial(process.stdout.read, 1 << 16), b"")
    reader = threading.Thread(target=output.extend, args=(chunks,), daemon=True)
    reader.start()
    try:
        outcome = f"exit code {process.wait(RUN_S_MAX)}"
    except subprocess.TimeoutExpired:
        process.kill()
        outcome = "no end"
    reader.join(OUTPUT_S_MAX)
    sys.stdout.buffer.write(
        b"".join(output) + f"== {name}: {outcome} after {time.monotonic() - began:.0f} s\n".encode()
    )
    sys.stdout.flush()
    return outcome == "exit code 0"


def travel(windows: Sequence[str | Path]) -> bool:
    """Copy a store from Linux to Wine and back, with each system checking and extending it."""
    script = "tests/portability/travelling_store.py"
    with tempfile.TemporaryDirectory() as directory:
        stops = (("Linux", [sys.executable], ""), ("Wine", windows, "Z:"), ("Linux", [sys.executable], ""))
        for stop, (system, python, drive) in enumerate(stops):
            if stop:
                shutil.copytree(f"{directory}/{stop - 1}", f"{directory}/{stop}")
            if not run(f"a store on {system}", [*python, script, f"{drive}{directory}/{stop}", str(stop)]):
                return False
    return True


def run_all(python: Sequence[str | Path], arguments: Sequence[str], *more: Callable[[], bool]) -> bool:
    """Run all groups and `more`, or only pytest with `arguments` if there are any. Return whether all succeeded."""
    groups = {"pytest": arguments} if arguments else GROUPS
    jobs = [partial(run, name, [*python, *PYTEST, *words]) for name, words in groups.items()]
    with ThreadPoolExecutor(2) as pool:
        return all(list(pool.map(lambda job: job(), [*jobs, *(() if arguments else more)])))


def wine(command: str) -> None:
    """Run a shell command in the Wine prefix. Wine's services inherit its output, so that must not be a pipe."""
    quiet = subprocess.DEVNULL
    script = f'. "$0/environment" && {command}'
    subprocess.run(["sh", "-c", script, WINE], stdin=quiet, stdout=quiet, stderr=quiet, check=False)


def run_under_wine(arguments: Sequence[str]) -> bool:
    """Set Wine up, run everything, and end every process of its prefix."""
    if not run("set-up", ["sh", "tools/setup_wine.sh", WINE]):
        return False
    wine("wineserver --persistent && wine wineboot")
    try:
        python = [WINE / "python"]
        return run_all(python, arguments, partial(travel, python))
    finally:
        wine("wineserver --kill")


def main(arguments: Sequence[str]) -> bool:
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    if arguments[:1] == ["--wine"]:
        return run_under_wine(arguments[1:])
    return run_all([sys.executable], arguments)


if __name__ == "__main__":
    sys.exit(not main(sys.argv[1:]))
