"""`elanus status SERVER`, which asks a server, a cluster's proxy or an embedded store for its report, and `--watch`."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import msgspec

from elanus.app.commands.connection import Connection
from elanus.app.commands.status_text import status_text
from elanus.app.commands.terminal import begin_screen, write_output
from elanus.app.config.settings import SettingsError
from elanus.app.server.data_directory import META_NAME
from elanus.app.server_location import PlaceError, parse_endpoint
from elanus.base.errors import UnavailableError
from elanus.client.endpoint import TlsSettings
from elanus.client.route_client import RouteClient
from elanus.model.errors import CallerError
from elanus.model.status import StatusReport

RESPONSE_S_MAX: Final = 15.0
_UNAUTHENTICATED: Final = 401


class _Response(msgspec.Struct, frozen=True):
    """The envelope of the REST API."""

    code: int
    message: str = ""
    data: StatusReport | None = None


def run_status(args: argparse.Namespace) -> None:
    """Run `elanus status SERVER`."""
    target: str = args.server
    if "://" not in target and not target.startswith("unix:") and not Path(target, META_NAME).exists():
        raise SettingsError(f"{target} is neither a server's URL (http://HOST:PORT) nor a data directory")
    connection = Connection.from_args(args, target)
    earlier: StatusReport | None = None

    def render() -> str:
        nonlocal earlier
        report = fetch_status(target, connection.token, connection.tls)
        text = json_text(report, args) if args.json else status_text(target, report, earlier)
        earlier = report
        return text

    show(render, args)


def fetch_status(target: str, token: str, tls: TlsSettings | None = None) -> StatusReport:
    """Return a server's report. Raises UnavailableError, CallerError, or PlaceError for another kind of server."""
    with closing(RouteClient(parse_endpoint(target, token, tls), RESPONSE_S_MAX)) as client:
        response = client.post("/elanus/status", b"{}", {})
    try:
        reply = msgspec.json.decode(response.body, type=_Response)
    except msgspec.MsgspecError:
        raise PlaceError(f"{target} reports no status: it is not an Elanus server, or it is too old") from None
    if response.status == _UNAUTHENTICATED:
        _, _, reason = reply.message.partition(": ")
        raise CallerError(f"{target} has access control: {reason or 'give a valid --token USER:PASSWORD'}")
    if reply.data is None:
        raise UnavailableError(f"{target} reports no status: {reply.message}")
    return reply.data


def json_text(value: object, args: argparse.Namespace) -> str:
    """Format a report as JSON: indented, or on one line for each round of `--watch`."""
    encoded = msgspec.json.encode(value)
    return (encoded if args.watch else msgspec.json.format(encoded, indent=2)).decode() + "\n"


def show(render: Callable[[], str], args: argparse.Namespace) -> None:
    """Print a report once, or with `--watch` until Ctrl-C and across outages of the server."""
    if not args.watch:
        write_output(render())
        return
    with suppress(KeyboardInterrupt):
        while True:
            try:
                text = render()
            except UnavailableError as error:
                text = (
                    json_text({"health": "unavailable", "error": error.message}, args)
                    if args.json
                    else f"{error.message}\n"
                )
            if not args.json:
                begin_screen()
            write_output(text)
            sys.stdout.flush()
            time.sleep(args.interval)
