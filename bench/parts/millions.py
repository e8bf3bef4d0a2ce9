"""The default index on vectors of 768 dimensions: `make bench PART=millions ARGS="costs --directory DIR"` (as root).

  costs  500,000 rows in nine segments, with less and less memory. `--before COMMIT` compares every run with it.
  peers  One million rows beside Milvus and pgvector, with ample memory.
  limited  The same in 1 GB, also with the peers' smaller indexes. It takes twice as long.
  confined  One million rows that are also loaded and indexed in 1 GB.
  large  Five million rows after their joins, in 3 GB and beside writes. It needs 45 GB of disk.
  joins  2.8 million rows that `--before COMMIT` has loaded, before and after their joins. It needs 25 GB of disk.
  one_segment  As many in one segment, backed up, restored and erased from. It needs 40 GB of disk.

The vectors are those of `beyond_memory`. A cgroup limits the memory, page cache included. With `--directory`, which
must be on a disk, a run resumes after the last load or measurement that it finished.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.millions import confined, costs, joins, large, one_segment, peers
from bench.millions.workload import BATCH_ROWS, QUERIES, Progress
from bench.parts.beyond_memory import Blends
from bench.support.environment import compile_kernel

SCENARIOS: Final = {
    "costs": costs.run,
    "peers": peers.run,
    "limited": peers.run_limited,
    "confined": confined.run,
    "large": large.run,
    "joins": joins.run,
    "one_segment": one_segment.run,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenario", choices=SCENARIOS, nargs="?", default="costs")
    parser.add_argument("--rows", type=int, default=0, help=f"a multiple of {BATCH_ROWS}")
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--directory", type=Path, help="keep the stores and figures here, and resume from them")
    parser.add_argument("--before", metavar="COMMIT")
    parser.add_argument("--shares", type=float, nargs="*", default=[1.5, 1, 0.75, 0.5, 0.25, 0.18, 0.12])
    parser.add_argument("--limit-gb", type=float, default=0, help="the memory in which the joins run")
    parser.add_argument("--backups", metavar="URL", help="a bucket, instead of a directory")
    parser.add_argument("--chart", type=Path, help="draw the latency by the share of memory into this PNG file")
    parser.add_argument("--peers", nargs="*", choices=["milvus", "pgvector"], default=["milvus", "pgvector"])
    options = parser.parse_args()
    if options.rows % BATCH_ROWS:
        parser.error(f"--rows must be a multiple of {BATCH_ROWS}")
    compile_kernel()
    with TemporaryDirectory() as temporary:
        Path(temporary).chmod(0o755)  # PostgreSQL runs as another user.
        progress = Progress((options.directory or Path(temporary)).resolve())
        SCENARIOS[options.scenario](options, Blends(options.data, QUERIES), progress)


if __name__ == "__main__":
    main()
