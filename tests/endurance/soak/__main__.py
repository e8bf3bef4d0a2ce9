"""Soaks a real server for some minutes, and exits with 1 unless every measure is flat.

python -m tests.endurance.soak --minutes 60 --plot docs/soak.png
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from elanus.nodes.coordinator.jobs.garbage_collector import DROPPED_MAX
from tests.endurance.soak.real import RealServer
from tests.endurance.soak.workload import Sample, Soak, grown, tenths

ROUND_S: Final = 2.0


def draw(samples: Sequence[Sample], path: Path, unit: str) -> None:
    """Plot each measure by round. Needs matplotlib."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 1.5 * len(samples[0])), layout="constrained")
    panels = figure.subplots(len(samples[0]), sharex=True)
    for panel, name in zip(panels, samples[0], strict=True):
        values = [sample[name] for sample in samples]
        panel.plot(values, linewidth=0.8)
        panel.set_title(name, loc="left", fontsize=10)
        panel.set_ylim(0, 1.2 * max(values))
    panels[-1].set_xlabel(unit)
    figure.savefig(path, dpi=90)


async def soak(server: RealServer, round_count: int) -> list[Sample]:
    """Fill the catalog's tombstones to their limit, which would take longer than the warm-up, and run the workload."""
    for _ in range(DROPPED_MAX):
        await server.create("dropped")
        await server.drop("dropped")
    return await Soak(server).run(round_count)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--plot", type=Path, help="write the measures to this PNG file")
    provided = parser.parse_args()
    logging.getLogger("pymilvus").setLevel(logging.CRITICAL)
    with tempfile.TemporaryDirectory() as directory, closing(RealServer(Path(directory), ROUND_S)) as server:
        samples = asyncio.run(soak(server, max(10, int(60 * provided.minutes / ROUND_S))))
    for name, (early, late) in tenths(samples).items():
        print(f"{name:16}{early:16,.1f} -> {late:16,.1f}  {'GROWS' if name in grown(samples) else 'flat'}")
    if provided.plot:
        draw(samples, provided.plot, f"round of {ROUND_S:g} s")
    return bool(grown(samples))


if __name__ == "__main__":
    sys.exit(main())
