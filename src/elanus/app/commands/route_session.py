"""The client of commands that only post to REST routes. It needs neither pymilvus nor NumPy, so they start quickly."""

from __future__ import annotations

import argparse
from base64 import b64encode
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from elanus.app.commands.connection import CONNECT_S_MAX, Connection
from elanus.app.commands.name_hints import is_about_a_name, suggest_names
from elanus.app.embedded_endpoint import reader_token
from elanus.app.embedded_link import HelperLink, is_closed_to_writers, link_to
from elanus.app.server_location import parse_client_uri
from elanus.base.errors import ElanusError, UnavailableError
from elanus.client.endpoint import Endpoint
from elanus.client.route_client import RouteClient, post_json
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import DataType

_TYPES: Final = {data_type.label: data_type for data_type in DataType}


@dataclass(frozen=True)
class RouteSession:
    """A server's REST routes, with a login and a database. `link` keeps an embedded store's helper running."""

    endpoint: Endpoint
    link: HelperLink | None = None

    def post(self, path: str, body: Mapping[str, Any]) -> Any:
        """Send a request once, and return the response's `data`. Raises ElanusError."""
        if self.link is not None:
            self.link.ensure()
        return post_json(self.endpoint, path, body, None, _make_error)

    def describe(self, collection: str) -> CollectionSchema:
        """Return what reads need of a schema: the fields' names, types and roles, and the functions."""
        reply = self.post("/v2/vectordb/collections/describe", {"collectionName": collection, "schemaOnly": True})
        fields = [_decode_field(field, field["name"]) for field in reply["fields"]]
        for struct in reply.get("structFields") or ():
            fields += (_decode_field(field, f"{struct['name']}[{field['name']}]") for field in struct["fields"])
        if reply.get("enableDynamicField"):
            fields.append(FieldSchema(0, DYNAMIC_FIELD_NAME, DataType.JSON, is_dynamic=True))
        functions = tuple(map(_decode_function, reply.get("functions") or ()))
        return CollectionSchema(reply["collectionName"], tuple(fields), functions=functions)


def _make_error(code: int, message: str) -> ElanusError:
    if message == "user hasn't authenticated":  # Unlike gRPC, REST gives no advice.
        message = "auth check failure, please check username and password are correct, or the key in --token"
    return ElanusError(message)


def _decode_field(field: Mapping[str, Any], name: str) -> FieldSchema:
    return FieldSchema(
        0,
        name,
        _TYPES.get(field["type"], DataType.NONE),
        is_primary=field["primaryKey"],
        auto_id=field["autoId"],
        is_function_output=field.get("isFunctionOutput", False),
    )


def _decode_function(function: Mapping[str, Any]) -> FunctionSchema:
    return FunctionSchema(
        0,
        function["name"],
        function["type"],
        input_field_names=tuple(function["inputFieldNames"]),
        output_field_names=tuple(function["outputFieldNames"]),
        params={pair["key"]: pair["value"] for pair in function.get("params") or ()},
    )


@contextmanager
def open_session(args: argparse.Namespace) -> Iterator[RouteSession]:
    """Yield a session with the server or existing directory of `--from`. Raises ElanusError."""
    with _connect(args) as session, suggesting_names(args):
        yield session


@contextmanager
def suggesting_names(args: argparse.Namespace) -> Iterator[None]:
    """Add the nearest names to an error about a wrong database, collection or field in the store of `--from`."""
    try:
        yield
    except ElanusError as error:
        if not is_about_a_name(error.message):
            raise
        hint = ""
        with suppress(ElanusError), _connect(args) as session:  # The user may lack the privilege to see the names.
            hint = suggest_names(session.post, error.message, getattr(args, "collection", ""))
        raise error.with_message(error.message + hint) from error


@contextmanager
def _connect(args: argparse.Namespace) -> Iterator[RouteSession]:
    connection = Connection.from_args(args, args.place).require_store()
    location, database = connection.location, args.database or ""
    if connection.is_server and not location.startswith("file:"):
        endpoint = parse_client_uri(location, connection.token, database, connection.tls)
        _require_reachable(endpoint)
        yield RouteSession(endpoint)
        return
    with closing(link_to(location, read_only=is_closed_to_writers(location))) as link:
        link.ensure()
        token = reader_token(link.endpoint.token) if link.is_read_only else link.endpoint.token
        yield RouteSession(Endpoint(link.target, database, b64encode(token.encode()).decode(), uses_proxy=False), link)


def _require_reachable(endpoint: Endpoint) -> None:
    """Raise ElanusError unless the server responds in time. The requests themselves have no timeout."""
    try:
        # The port of a frozen server still accepts connections.
        with closing(RouteClient(replace(endpoint, authorization=""), CONNECT_S_MAX)) as routes:
            routes.post("/", b"", {})
    except UnavailableError as error:
        raise ElanusError(f"cannot connect to {endpoint.address}: {error.__cause__}; is the server running?") from error
