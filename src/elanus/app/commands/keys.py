"""The implementation of `elanus keys`."""

from __future__ import annotations

import argparse
import json
from typing import Any

from elanus.app.commands.route_session import open_session
from elanus.app.commands.terminal import table, write_error, write_output
from elanus.base.errors import ElanusError


def run(args: argparse.Namespace) -> None:
    """Run `elanus keys`. A new key is alone on standard output, for scripts."""
    body = _build_body(args)
    with open_session(args) as session:
        reply = session.post(f"/elanus/keys/{args.operation}", body)
    if args.json:
        write_output(json.dumps(reply, indent=2) + "\n")
    elif args.operation == "create":
        write_error(f"Created the key {reply['keyId']}. Copy it now: it is not shown again.\n")
        write_output(reply["token"] + "\n")
    elif args.operation == "revoke":
        write_output("The key is revoked.\n")
    else:
        write_output(_format_keys(reply))


def _build_body(args: argparse.Namespace) -> dict[str, Any]:
    if not args.name and args.operation != "list":
        raise ElanusError("write `elanus keys create USER` or `elanus keys revoke ID`")
    if args.operation == "create":
        lifetime_s = None if args.expires is None else args.expires / 1000
        return {"userName": args.name, "description": args.description, "expiresInSeconds": lifetime_s}
    if args.expires or args.description:
        raise ElanusError("--expires and --description are for `elanus keys create`")
    return {"keyId" if args.operation == "revoke" else "userName": args.name}


def _format_keys(keys: list[dict[str, str]]) -> str:
    if not keys:
        return "There are no keys.\n"
    rows = [
        (key["keyId"], key["userName"], key["created"], key["expires"] or "never", key["description"]) for key in keys
    ]
    return table(("id", "user", "created", "expires", "description"), rows)
