"""The implementation of `elanus explain` and `elanus why-not`."""

from __future__ import annotations

import argparse
import json
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from pymilvus import MilvusException

from elanus.app.embedded import connect
from elanus.base.errors import ElanusError
from elanus.client.sync_client import ElanusClient

CONNECT_S_MAX: Final = 30.0
DEFAULT_LIMIT: Final = 10


@contextmanager
def connected(given: argparse.Namespace) -> Iterator[ElanusClient]:
    """Yield a client for the server or existing directory of `--from`. Raises ElanusError if a call fails."""
    logging.getLogger("pymilvus").setLevel(logging.CRITICAL)  # it would report each error twice
    is_server = "://" in given.place
    if not is_server and not os.path.isdir(os.path.expanduser(given.place)):
        raise ElanusError(f"{given.place}: there is no such directory")
    options = {"token": given.token, "timeout": CONNECT_S_MAX} if is_server else {}
    try:
        client = connect(given.place, db_name=given.database, **options)
        try:
            yield client
        finally:
            client.close()
    except MilvusException as error:
        raise ElanusError(error.message) from error


def run_explain(given: argparse.Namespace) -> None:
    """Run `elanus explain`."""
    body = _body(given)
    route = "hybrid_search" if "search" in body else "search" if body.keys() & {"data", "ids"} else "query"
    _print(given, f"/elanus/explain/{route}", body, "text")


def run_why_not(given: argparse.Namespace) -> None:
    """Run `elanus why-not`. Raises ElanusError if the flags name no query."""
    body = _body(given)
    if not body.keys() & {"data", "ids"}:
        raise ElanusError("say what to search for: pass --vector, --text or --like")
    _print(given, "/elanus/why_not", body | {"id": given.id}, "message")


def _print(given: argparse.Namespace, path: str, body: dict[str, Any], member: str) -> None:
    with connected(given) as client:
        answer = client._post(path, body)
    sys.stdout.write((json.dumps(answer, indent=2) if given.json else answer[member]) + "\n")


def _body(given: argparse.Namespace) -> dict[str, Any]:
    query = given.text if given.vector is None else given.vector
    members = {
        "collectionName": given.collection,
        "data": None if query is None else [query],
        "ids": None if given.like is None else [given.like],
        "annsField": given.field,
        "filter": given.filter,
        "limit": given.limit,
        "searchParams": given.params,
        "outputFields": given.columns and given.columns.split(","),
        "partitionNames": given.partitions and given.partitions.split(","),
        "consistencyLevel": given.consistency,
    }
    base = {"limit": DEFAULT_LIMIT} if given.body is None else _read_body(given.body)
    return base | {name: value for name, value in members.items() if value is not None}


def _read_body(path: str) -> dict[str, Any]:
    try:
        body = json.loads(sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes())
    except (OSError, ValueError) as error:
        raise ElanusError(f"cannot read JSON from {path}: {error}") from error
    if not isinstance(body, dict):
        raise ElanusError(f"{path} must hold a JSON object, the body of a REST request")
    return body
