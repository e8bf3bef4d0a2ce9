"""The implementation of `elanus explain` and `elanus why-not`."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from elanus.app.commands.connection import Connection
from elanus.app.commands.read_request import build_body, plan_text_search, route_of
from elanus.base.errors import ElanusError
from elanus.exchange.client import MilvusServer

if TYPE_CHECKING:
    from elanus.client.sync_client import ElanusClient


@contextmanager
def connected(args: argparse.Namespace) -> Iterator[ElanusClient]:
    """Yield a client for the server or existing directory of `--from`. Raises ElanusError if a call fails."""
    with Connection.from_args(args, args.place).require_store().client(args.database) as client:
        yield client


def run_explain(args: argparse.Namespace) -> None:
    """Run `elanus explain`."""
    body = build_body(args)
    with connected(args) as client:
        if args.text is not None and not body.get("annsField"):
            body = plan_text_search(body, MilvusServer(client).describe(args.collection)[0], None)
        _print(args, client._post(f"/elanus/explain/{route_of(body)}", body), "text")


def run_why_not(args: argparse.Namespace) -> None:
    """Run `elanus why-not`. Raises ElanusError if the flags name no query."""
    body = build_body(args)
    if route_of(body) != "search":
        raise ElanusError("say what to search for: pass --vector, --text or --like")
    with connected(args) as client:
        _print(args, client._post("/elanus/why_not", body | {"id": args.id}), "message")


def _print(args: argparse.Namespace, response: dict[str, Any], member: str) -> None:
    sys.stdout.write((json.dumps(response, indent=2) if args.json else response[member]) + "\n")
