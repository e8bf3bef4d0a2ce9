"""Says whether, how and until when a delete or a drop can be undone. It changes no property."""

from __future__ import annotations

import argparse
from typing import NamedTuple

from elanus.app.commands.connection_args import format_source
from elanus.app.commands.route_session import RouteSession, open_session
from elanus.base.errors import ElanusError
from elanus.model.history import HISTORY_PROPERTY, format_time, parse_time


class _History(NamedTuple):
    """`period_s` is 0 without the property. `now` is the server's time, or "" if that cannot be restored."""

    period_s: int
    now: str

    @property
    def end(self) -> str:
        return format_time(parse_time(self.now) + 1000 * self.period_s)


def describe_undo(args: argparse.Namespace, collection: str) -> str:
    """Return the advice for the rows that `elanus import` is about to delete."""
    try:
        with open_session(argparse.Namespace(**vars(args), place=args.to)) as session:
            history = _read_history(session, collection)
    except ElanusError as error:
        return _describe_unknown(error)
    if not history.now:
        return "This cannot be undone, except from a backup."
    fork = _format_fork(args, args.to, collection, f"{collection}_before", history.now)
    if history.period_s:
        return f"This can be undone until {history.end}. To get the former rows back: {fork}"
    return (
        f"Without the property {HISTORY_PROPERTY}, this can be undone only for the server's compaction.retention_ms, "
        f"which is five minutes from now by default. To get the former rows back: {fork}"
    )


def describe_undrop(args: argparse.Namespace, session: RouteSession, collection: str) -> str:
    """Return the advice for a collection that is about to be dropped."""
    try:
        history = _read_history(session, collection)
    except ElanusError as error:
        return _describe_unknown(error)
    if not (history.period_s and history.now):
        return (
            f"This cannot be undone, except from a backup: {collection} does not have the property {HISTORY_PROPERTY}."
        )
    fork = _format_fork(args, args.place, collection, collection, history.now)
    return f"This can be undone until {history.end}, without aliases and grants: {fork}"


def _read_history(session: RouteSession, collection: str) -> _History:
    reply = session.post("/elanus/history", {"collectionName": collection})
    now = next((one["latest"] for one in reply["ranges"] if not one["snapshotName"]), "")
    return _History(reply["historySeconds"], now)


def _describe_unknown(error: ElanusError) -> str:
    return f"Expect that only a backup can undo this, since the server shows no history: {error.message}"


def _format_fork(args: argparse.Namespace, store: str, collection: str, target: str, time: str) -> str:
    return f"elanus fork {collection} {target} --as-of {time} {format_source(args, store)}"
