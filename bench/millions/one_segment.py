"""One segment of over 2^31 vector values and 5 GiB: compacted, searched, backed up, restored and erased from.

Its index is IVF_SQ8, whose build streams the vectors. That of a graph would need a data node of 36 GB.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import psutil  # type: ignore[import-untyped]

from bench.millions.stores import Store
from bench.millions.workload import BATCH_ROWS, Progress, Workload
from bench.parts.beyond_memory import Blends
from bench.support.results import print_table
from bench.systems.client import COLLECTION
from bench.systems.servers import ELANUS

TARGET_MB: Final = 16_000
POLL_S: Final = 0.2


class OneSegment(Store):
    """A store that records the time of each step, and the most anonymous memory of the server and of a command."""

    index_type = "IVF_SQ8"

    def measure_step(self, step: Callable[[], Callable[[], bool]]) -> list[str]:
        """Start a step, which returns the test of its end."""
        start_s, server, server_bytes, command_bytes = time.monotonic(), psutil.Process(self.server.pid), 0, 0
        has_ended = step()
        while not has_ended():
            server_bytes = max(server_bytes, measure_anonymous(server))
            commands = (child for child in psutil.Process().children() if child.pid != server.pid)
            command_bytes = max([command_bytes, *map(measure_anonymous, commands)])
            time.sleep(POLL_S)
        return [f"{time.monotonic() - start_s:.0f}", f"{server_bytes / 1e9:.1f}", f"{command_bytes / 1e9:.1f}"]

    def start_compaction(self) -> Callable[[], bool]:
        job = self.client.compact(COLLECTION, target_size=TARGET_MB)
        return lambda: self.client.get_compaction_state(job) == "Completed"

    def start_command(self, *words: str) -> Callable[[], bool]:
        command = subprocess.Popen([sys.executable, "-m", "elanus", *words], stdout=subprocess.DEVNULL)

        def has_ended() -> bool:
            if command.poll():
                raise SystemExit(f"bench: elanus {words[0]} has failed")
            return command.returncode is not None

        return has_ended

    def check(self, workload: Workload, erased_count: int = 0) -> None:
        """Exit unless there is one segment, in which the last rows find themselves."""
        self.load_collection()
        row_counts = [segment.num_rows for segment in self.client.list_persistent_segments(COLLECTION)]
        keys, vectors = next(workload.make_batches(workload.row_count - BATCH_ROWS))
        found = [self.search(vector.tolist(), 1, "", 0) for vector in vectors[-10:]]
        if row_counts != [workload.row_count - erased_count] or found != keys[-10:, None].tolist():
            raise SystemExit(f"bench: the segments have {row_counts} rows, and the last rows find {found}")


def measure_anonymous(process: psutil.Process) -> int:
    with suppress(psutil.NoSuchProcess):
        memory = process.memory_info()
        return int(memory.rss - memory.shared)
    return 0


def run(options: argparse.Namespace, blends: Blends, progress: Progress) -> None:
    """Print each step's time and memory."""
    workload = Workload(blends, progress, options.rows or 2_800_000)
    store = OneSegment(ELANUS, progress.directory / "one-segment", ["compaction.enabled=false"])
    backups, rows = options.backups or str(progress.directory / "backups"), []

    def record(title: str, step: Callable[[], Callable[[], bool]]) -> None:
        rows.append([title, *store.measure_step(step)])
        print(*rows[-1], flush=True)

    def load() -> None:
        store.clear()
        with store.serving():
            store.fill(workload)

    progress.run_once(store.directory.name, load)
    with store.serving():
        record("Compact", store.start_compaction)
        store.check(workload)
        record("Back up", partial(store.start_command, "backup", backups, "--from", store.uri))
    store.clear()
    (progress.directory / f"{store.directory.name}.json").unlink()
    with store.serving():
        record("Restore", partial(store.start_command, "restore", backups, "--to", store.uri))
        store.check(workload)
        store.client.delete(COLLECTION, [0])
        record("Erase a row", partial(store.start_command, "erase", COLLECTION, "--yes", "--from", store.uri))
        store.check(workload, erased_count=1)
    print_table(["One segment", "Seconds", "Server, GB", "Command, GB"], rows)
