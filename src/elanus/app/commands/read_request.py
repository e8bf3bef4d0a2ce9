"""Turns the options that `search`, `query`, `explain` and `why-not` share into the body of a REST request."""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from elanus.app.config.local_paths import model_reference
from elanus.base.errors import ElanusError
from elanus.client.text_plan import DEFAULT_LIMIT, Body, move_into_searches, plan_search
from elanus.model.schema import CollectionSchema


def take_words(args: argparse.Namespace) -> None:
    """Make WORDS the value of `--text`. Raises ElanusError if an option names a query too."""
    if getattr(args, "words", None) is not None:
        if (args.text, args.vector, args.like) != (None, None, None):
            raise ElanusError("pass only one of WORDS, --text, --vector and --like")
        args.text = args.words


def build_body(args: argparse.Namespace) -> Body:
    """Return the request of `--body` with the other options in it. Raises ElanusError if that file is invalid."""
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
    body = base | {name: value for name, value in members.items() if value is not None}
    if "search" in body:
        if body.keys() & {"data", "ids", "annsField"}:
            raise ElanusError(f"{args.body} is a hybrid search, which names its own queries and fields")
        move_into_searches(body)
    return body


def _read_body(path: str) -> Body:
    try:
        body = json.loads(sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes())
    except (OSError, ValueError) as error:
        raise ElanusError(f"cannot read JSON from {path}: {error}") from error
    if not isinstance(body, dict):
        raise ElanusError(f"{path} must hold a JSON object, the body of a REST request")
    searches = body.get("search", [])
    if not isinstance(searches, list) or not all(isinstance(search, dict) for search in searches):
        raise ElanusError(f"`search` in {path} must be a list of objects")
    return body


def route_of(body: Body) -> str:
    """Return the last part of the request's path."""
    if "search" in body:
        return "hybrid_search"
    return "search" if body.keys() & {"data", "ids"} else "query"


def asks_for_correction(args: argparse.Namespace, body: Body) -> bool:
    """Return whether `--correct-typos` is set. Raises ElanusError if the request is a query."""
    corrects = getattr(args, "correct_typos", False)
    if corrects and route_of(body) == "query":
        raise ElanusError("--correct-typos needs a search for words")
    return corrects


def plan_text_search(body: Body, schema: CollectionSchema, reranker: str | None) -> Body:
    """Like `plan_search`, with the reranker as the user has named it."""
    return plan_search(body, schema, reranker and model_reference(reranker))
