"""The implementation of `elanus erase`."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from elanus.app.commands.route_session import RouteSession, open_session
from elanus.app.commands.terminal import ask, write_error, write_output
from elanus.base.errors import ElanusError
from elanus.base.runtime.backoff import Backoff
from elanus.model.erasure import ErasureStage, ErasureState

POLL_S: Final = 0.05
POLL_S_MAX: Final = 0.5
LINE_S: Final = 10.0
"""Without a terminal, the progress is printed as a line at this interval."""
_TITLES: Final = {
    ErasureStage.WAL: "Rolling the WAL",
    ErasureStage.SEGMENTS: "Rewriting segments",
    ErasureStage.FILES: "Deleting replaced files",
    ErasureStage.CACHES: "Purging caches",
}


def run(args: argparse.Namespace) -> None:
    """Run `elanus erase`. Raises ElanusError unless the user confirms."""
    with open_session(args) as session:
        if not args.yes:
            _confirm(args.collection)
        _post(session, "/elanus/erase", args.collection)
        try:
            state = _wait(partial(_post, session, "/elanus/erase/describe", args.collection))
        except KeyboardInterrupt:
            write_error("The erasure has not finished. Run the command again to wait for its end.\n")
            raise
    text = msgspec.json.format(msgspec.json.encode(state).decode()) if args.json else _report(args.collection, state)
    write_output(text + "\n")


def _post(session: RouteSession, route: str, collection: str) -> ErasureState:
    return msgspec.convert(session.post(route, {"collectionName": collection}), ErasureState)


def _confirm(collection: str) -> None:
    warning = f"ends the history of {collection}: no earlier delete or update can be undone afterwards"
    if not ask(f"This {warning}. Erase?", f"pass --yes to erase, which {warning}"):
        raise ElanusError("nothing was erased")


def _wait(poll: Callable[[], ErasureState]) -> ErasureState:
    """Show the progress until the erasure is done. Each stage and each segment is one step of the bar."""
    console, pauses = Console(stderr=True), Backoff(None, POLL_S, POLL_S_MAX)
    columns = (BarColumn(), TimeElapsedColumn(), TextColumn("{task.description}", markup=False))
    line_s = time.monotonic() + LINE_S
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task("", total=None)
        while (state := poll()).stage is not ErasureStage.DONE:
            steps = list(_TITLES).index(state.stage) + state.segments_total - state.segments_left
            bar.update(task, description=_activity(state), completed=steps, total=len(_TITLES) + state.segments_total)
            if not console.is_terminal and time.monotonic() >= line_s:
                write_error(_activity(state) + "\n")
                line_s = time.monotonic() + LINE_S
            time.sleep(pauses.next_s())
    return state


def _activity(state: ErasureState) -> str:
    text = _TITLES[state.stage]
    if state.segments_left:
        text += f", {state.segments_left:,} left"
    if state.waiting_for:
        text += f": waiting for {state.waiting_for}"
    return text


def _report(collection: str, state: ErasureState) -> str:
    forks = list(state.forks)
    if state.forks_elsewhere:
        forks.append(f"{state.forks_elsewhere} in other databases")
    snapshots = list(state.snapshots)
    if state.snapshots_elsewhere:
        snapshots.append(f"{state.snapshots_elsewhere} of dropped collections that you have no grant on")
    lines = [
        f"Erased the rows of {collection} that were deleted, replaced, expired or dropped by {state.as_of}.",
        "",
        "Not reached, and may still hold them:",
        f"  snapshots: {', '.join(snapshots) or 'none'}",
        f"  forks and their sources: {', '.join(forks) or 'none'}",
        "  backups and exports that were made earlier",
        "  a broker's retention, if the WAL is in Kafka or Pulsar",
        "  a bucket's versions, if it keeps deleted objects",
    ]
    lines += (f"  left by a failed flush until the next restart: {key}" for key in state.orphaned_files)
    return "\n".join(lines)
