"""`elanus status SERVER`, which asks a server, a cluster's proxy or an embedded store for its report, and `--watch`."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Final

import msgspec

from elanus.app.admin.backup_client import PlaceError, reach
from elanus.app.commands.status_text import status_text
from elanus.app.config.settings import SettingsError
from elanus.app.server.data_directory import META_NAME
from elanus.base.errors import UnavailableError
from elanus.model.errors import CallerError
from elanus.model.status import StatusReport

ANSWER_S_MAX: Final = 15.0
_CLEAR_SCREEN: Final = "\x1b[H\x1b[2J"
_UNAUTHENTICATED: Final = 401


class _Answer(msgspec.Struct, frozen=True):
    """The envelope of the REST API."""

    code: int
    message: str = ""
    data: StatusReport | None = None


def run_status(given: argparse.Namespace) -> None:
    """Run `elanus status SERVER`."""
    place: str = given.server
    if "://" not in place and not place.startswith("unix:") and not Path(place, META_NAME).exists():
        raise SettingsError(f"{place} is neither a server's URL (http://HOST:PORT) nor a data directory")
    earlier: StatusReport | None = None

    def render() -> str:
        nonlocal earlier
        report = fetch_status(place, given.token)
        text = json_text(report, given) if given.json else status_text(place, report, earlier)
        earlier = report
        return text

    show(render, given)


def fetch_status(place: str, token: str) -> StatusReport:
    """Return a server's report. Raises UnavailableError, CallerError, or PlaceError for another kind of server."""
    connect, headers = reach(place, token)
    try:
        with closing(connect()) as connection:
            connection.timeout = ANSWER_S_MAX
            connection.request("POST", "/elanus/status", b"{}", headers)
            response = connection.getresponse()
            answer = msgspec.json.decode(response.read(), type=_Answer)
    except (OSError, HTTPException) as error:
        raise UnavailableError(f"{place} does not answer: {error or type(error).__name__}") from None
    except msgspec.MsgspecError:
        raise PlaceError(f"{place} reports no status: it is not an Elanus server, or it is too old") from None
    if response.status == _UNAUTHENTICATED:
        raise CallerError(f"{place} has access control: give a valid --token USER:PASSWORD")
    if answer.data is None:
        raise UnavailableError(f"{place} reports no status: {answer.message}")
    return answer.data


def json_text(value: object, given: argparse.Namespace) -> str:
    """Format a report as JSON: indented, or on one line for each round of `--watch`."""
    encoded = msgspec.json.encode(value)
    return (encoded if given.watch else msgspec.json.format(encoded, indent=2)).decode() + "\n"


def show(render: Callable[[], str], given: argparse.Namespace) -> None:
    """Print a report once, or with `--watch` until Ctrl-C and across outages of the server."""
    if not given.watch:
        sys.stdout.write(render())
        return
    separator = "" if given.json else _CLEAR_SCREEN if sys.stdout.isatty() else "\n"
    with suppress(KeyboardInterrupt):
        while True:
            try:
                text = render()
            except UnavailableError as error:
                text = (
                    json_text({"health": "unavailable", "error": error.message}, given)
                    if given.json
                    else f"{error.message}\n"
                )
            sys.stdout.write(separator + text)
            sys.stdout.flush()
            time.sleep(given.interval)
