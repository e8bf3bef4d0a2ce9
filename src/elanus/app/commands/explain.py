"""The implementation of `elanus explain` and `elanus why-not`."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from elanus.app.commands.connection import Connection
from elanus.base.errors import ElanusError

if TYPE_CHECKING:
    from elanus.client.sync_client import ElanusClient

DEFAULT_LIMIT: Final = 10


@contextmanager
def connected(args: argparse.Namespace) -> Iterator[ElanusClient]:
    """Yield a client for the server or existing directory of `--from`. Raises ElanusError if a call fails."""
    with Connection.from_args(args, args.place).require_store().client(args.database) as client:
        yield client


def run_explain(args: argparse.Namespace) -> None:
    """Run `elanus explain`."""
    body = _body(args)
    route = "hybrid_search" if "search" in body else "search" if body.keys() & {"data", "ids"} else "query"
    _print(args, f"/elanus/explain/{route}", body, "text")


def run_why_not(args: argparse.Namespace) -> None:
    """Run `elanus why-not`. Raises ElanusError if the flags name no query."""
    body = _body(args)
    if not body.keys() & {"data", "ids"}:
        raise ElanusError("say what to search for: pass --vector, --text or --like")
    _print(args, "/elanus/why_not", body | {"id": args.id}, "message")


def _print(args: argparse.Namespace, path: str, body: dict[str, Any], member: str) -> None:
    with connected(args) as client:
        response = client._post(path, body)
    sys.stdout.write((json.dumps(response, indent=2) if args.json else response[member]) + "\n")


def _body(args: argparse.Namespace) -> dict[str, Any]:
    query = args.text if args.vector is None else args.vector
    members = {
        "collectionName": args.collection,
        "data": None if query is None else [query],
        "ids": None if args.like is None else [args.like],
        "annsField": args.field,
        "filter": args.filter,
        "limit": args.limit,
        "searchParams": args.params,
        "outputFields": args.columns and args.columns.split(","),
        "partitionNames": args.partitions and args.partitions.split(","),
        "consistencyLevel": args.consistency,
        "rlsPrincipal": args.principal or None,
        "skipRls": args.skip_rls or None,
    }
    base = {"limit": DEFAULT_LIMIT} if args.body is None else _read_body(args.body)
    return base | {name: value for name, value in members.items() if value is not None}


def _read_body(path: str) -> dict[str, Any]:
    try:
        body = json.loads(sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes())
    except (OSError, ValueError) as error:
        raise ElanusError(f"cannot read JSON from {path}: {error}") from error
    if not isinstance(body, dict):
        raise ElanusError(f"{path} must hold a JSON object, the body of a REST request")
    return body
