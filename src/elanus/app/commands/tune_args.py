"""The flags of `elanus tune`. The implementation, `tune.py`, is imported on demand."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from typing import Any, Final

from elanus.app.commands.command_table import Implementation
from elanus.app.commands.explain_args import add_collection

TUNE: Final = (
    "Build several index types on a sample of a collection, on this machine, and recommend one. By default it is the "
    "fastest that reaches the recall; with --latency and --recall, the smallest; with --latency alone, the most "
    "accurate. The collection is not changed."
)


def add(commands: Any) -> None:
    command = commands.add_parser("tune", description=TUNE)
    add_collection(command)
    command.add_argument("--field", metavar="NAME", help="the dense vector field, if there are several")
    command.add_argument("--recall", type=_within(float, 0.01, 1), help="the least recall (default: 0.95)")
    command.add_argument(
        "--latency", metavar="MS", type=_within(float, 1e-6, math.inf), help="the most CPU time for a query"
    )
    command.add_argument("--memory", metavar="SIZE", help="the most memory for the index, such as 1.5G")
    command.add_argument(
        "--limit", metavar="K", type=_within(int, 1, 256), default=10, help="hits per query (default: 10)"
    )
    command.add_argument(
        "--sample",
        metavar="ROWS",
        type=_within(int, 1024, 1e6),
        default=20_000,
        help="rows to build on (default: 20000)",
    )
    command.add_argument("--queries", metavar="FILE", help="real query vectors in a .npy file (default: other rows)")
    command.add_argument("--index", metavar="TYPE,…", help="try only these index types")
    command.add_argument("--plot", metavar="FILE", help="write recall against latency to this SVG file")
    command.set_defaults(action=Implementation("tune", "run_tune"))


def _within(kind: Callable[[str], float], low: float, high: float) -> Callable[[str], float]:
    def number(text: str) -> float:
        value = kind(text)
        if not low <= value <= high:
            raise argparse.ArgumentTypeError(f"expected a number from {low:g} to {high:g}")
        return value

    return number
