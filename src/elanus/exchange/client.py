"""Raw calls to a Milvus server over a pymilvus client's connection, so that columns never become Python rows.

This module holds all uses of pymilvus's private API: the client's channel, which adds its credentials and database and,
for a client from `elanus.connect`, finds a live embedded server.
"""

from __future__ import annotations

import inspect
import re
import time
from collections.abc import Mapping
from operator import attrgetter, methodcaller
from typing import Any, Final, NoReturn

import msgspec

from elanus.base.errors import ElanusError, OutcomeUnknownError
from elanus.base.runtime.backoff import Backoff
from elanus.model.errors import UnsupportedError
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.wire.convert.schemas import decode_schema
from elanus.wire.proto import reader
from elanus.wire.proto.messages import SERVICE, messages
from elanus.wire.proto.own_options import (
    ACCEPTS_DYNAMIC_INPUTS,
    ACCEPTS_EXTRA_INPUTS,
    APPLIES_PROMPTS,
    KEEP_HIDDEN_KEYS,
)

ATTEMPTS_MAX: Final = 78
PAUSE_S: Final = 0.01
PAUSE_S_MAX: Final = 3.0
NO_EXTRA_INPUTS: Final = "the target is not Elanus 0.7 or later, or its upgrade can still be rolled back"
"""Why a server does not accept extra inputs."""
NO_DYNAMIC_INPUTS: Final = "the target is not Elanus 0.9 or later, or its upgrade can still be rolled back"
"""Why a server does not accept the dynamic field as an extra input."""
NO_APPLIED_PROMPTS: Final = "the target is not Elanus 0.8 or later, or its upgrade can still be rolled back"
"""Why a server does not obey `apply_prompts`."""
_RATE_LIMIT: Final = 8
_NEVER_SENT: Final = "failed to connect to all addresses"
"""gRPC's message when no connection could be made, which proves that the request was not sent."""
_STATUS: Final = 1
_RETURN_STATUS: Final = frozenset({"CreateCollection", "CreateIndex"})
"""The reply of these calls is the status itself."""

_connection_of = methodcaller("_get_connection")
_context_of = methodcaller("_generate_call_context")
_channel_of = attrgetter("_final_channel")


class MilvusServer:
    """The server that a pymilvus client is connected to."""

    def __init__(self, client: Any, attempts_max: int = 0) -> None:
        """`attempts_max` replaces `ATTEMPTS_MAX`, for calls that are not worth a long wait."""
        if not hasattr(client, "_get_connection") or inspect.iscoroutinefunction(getattr(client, "insert", None)):
            raise TypeError(f"expected a pymilvus.MilvusClient, not {type(client).__name__}")
        self._client = client
        self._attempts_max = attempts_max

    def call(self, method: str, request: bytes, *, is_idempotent: bool = True) -> bytes:
        """Make a call and return its successful reply. Raises MilvusException on failure.

        Rate-limited and unsent calls are retried. A call with an unknown outcome is retried only if it `is_idempotent`.
        """
        import grpc

        backoff = Backoff(None, PAUSE_S, PAUSE_S_MAX)
        attempts_max = self._attempts_max or ATTEMPTS_MAX
        for attempt in range(1, attempts_max + 1):
            try:
                reply: bytes = self._invoke(method, request)
                refusal = _refusal_of(reply) if method in _RETURN_STATUS else refusal_in(reply)
                if refusal is None:
                    return reply
                if refusal.code != _RATE_LIMIT or attempt == attempts_max:
                    refuse(refusal.code, refusal.reason)
                self._report_wait(refusal.reason)
            except grpc.RpcError as error:
                message = f"{error.code().name}: {error.details()}"
                is_unavailable = error.code() is grpc.StatusCode.UNAVAILABLE
                if is_unavailable and not is_idempotent and _NEVER_SENT not in message:
                    refuse(
                        OutcomeUnknownError.code, f"the outcome of {method} is unknown, read before writing: {message}"
                    )
                if not is_unavailable or attempt == attempts_max:
                    refuse(ElanusError.code, f"{method} failed: {message}")
            time.sleep(backoff.next_s())
        raise AssertionError("the last attempt returns or raises")

    def _report_wait(self, reason: str) -> None:
        """Take note that a call is sent again after a pause. Only imports tell their users."""

    def _invoke(self, method: str, request: bytes) -> Any:
        # Look up the channel each time: pymilvus opens a new one if the server has moved.
        call = _channel_of(_connection_of(self._client)).unary_unary(f"/{SERVICE}/{method}")
        return call(request, metadata=self._metadata())

    def _metadata(self) -> Any:
        """Return the call metadata with the database, for pymilvus versions that send it per call."""
        context = self._context()
        return None if context is None else context.to_grpc_metadata()

    def _context(self) -> Any:
        """Return the client's call context, or None in pymilvus 2.6.6, whose channel adds the database."""
        if hasattr(_connection_of(self._client), "_db_interceptor"):
            return None
        if not hasattr(self._client, "_generate_call_context"):
            refuse(UnsupportedError.code, "cannot tell the client's database with this pymilvus: upgrade Elanus")
        return _context_of(self._client)

    def describe(self, collection: str) -> tuple[CollectionSchema, int]:
        """Return the collection's schema, including its dynamic field, and its id."""
        reply = self._fetch_description(collection)
        schema = decode_schema(reply.schema.SerializeToString())
        if schema.enable_dynamic_field and schema.dynamic is None:
            dynamic = FieldSchema(0, DYNAMIC_FIELD_NAME, DataType.JSON, is_dynamic=True)
            schema = msgspec.structs.replace(schema, fields=(*schema.fields, dynamic))
        return schema, int(reply.collectionID)

    def fetch_properties(self, collection: str) -> dict[str, str]:
        """Return the collection's properties."""
        return {pair.key: pair.value for pair in self._fetch_description(collection).properties}

    def _fetch_description(self, collection: str) -> Any:
        request = messages().DescribeCollectionRequest(collection_name=collection)
        reply = self.call("DescribeCollection", request.SerializeToString())
        return messages().DescribeCollectionResponse.FromString(reply)

    def is_elanus(self) -> bool:
        """Return whether the server is Elanus, later than 0.3."""
        return bool(self._read_server_info().git_commit.startswith("elanus "))

    def has_functions(self) -> bool:
        """Return False for Milvus before 2.5, which drops the functions of a new collection without an error."""
        version = re.match(r"v?(\d+)\.(\d+)", self._read_server_info().build_tags)
        return version is None or (int(version[1]), int(version[2])) >= (2, 5)

    def accepts_extra_inputs(self) -> bool:
        """Return whether a new function may have `extra_input_fields`."""
        return ACCEPTS_EXTRA_INPUTS in self._read_server_info().reserved

    def accepts_dynamic_inputs(self) -> bool:
        """Return whether a new BM25 function may read the dynamic field."""
        return ACCEPTS_DYNAMIC_INPUTS in self._read_server_info().reserved

    def accepts_hidden_keys(self) -> bool:
        """Return whether a write may have dynamic keys that a field hides."""
        return KEEP_HIDDEN_KEYS in self._read_server_info().reserved

    def applies_prompts(self) -> bool:
        """Return whether a new function may have `apply_prompts`. Any other server ignores or refuses it."""
        return APPLIES_PROMPTS in self._read_server_info().reserved

    def _read_server_info(self) -> Any:
        try:
            reply = self.call("Connect", b"")
        except call_errors():  # Older servers lack the call, and any other fault recurs in the next one.
            reply = b""
        return messages().ConnectResponse.FromString(reply).server_info

    def remember_write(self, collection: str, timestamp: int) -> None:
        """Record a write timestamp so that the client's Session-level reads see the write."""
        from pymilvus.client import ts_utils

        database = "" if (context := self._context()) is None else context.get_db_name()
        write = (collection, timestamp, _connection_of(self._client).server_address, database)
        # Older pymilvus versions take no server address or database.
        ts_utils.update_collection_ts(*write[: len(inspect.signature(ts_utils.update_collection_ts).parameters)])


class ServerRefusal(msgspec.Struct, frozen=True):
    """The error code and reason of a failed call."""

    code: int
    reason: str


def refusal_in(reply: bytes) -> ServerRefusal | None:
    """Return the error in a reply's status, which is its field 1, or None on success."""
    found = reader.first(reply, 0, len(reply), _STATUS)
    if not found or found[-1].number != _STATUS:
        return None
    return _refusal_of(reply[found[-1].value : found[-1].stop])


def _refusal_of(encoded_status: bytes) -> ServerRefusal | None:
    status = messages().Status.FromString(encoded_status)
    code = status.code or status.error_code
    return ServerRefusal(code, status.reason) if code else None


def refuse(code: int, reason: str) -> NoReturn:
    """Raise a MilvusException, as pymilvus would."""
    import pymilvus

    raise pymilvus.MilvusException(code=code, message=reason)


def call_errors() -> tuple[type[Exception], ...]:
    """Return the errors of a failed call. pymilvus passes some of gRPC's on, such as a denied permission."""
    import grpc
    import pymilvus

    return ElanusError, pymilvus.MilvusException, grpc.RpcError


def describe_error(error: Any) -> str:
    """Return the message of one of `call_errors`."""
    return str(error.message if hasattr(error, "message") else error.details())


def key_values(pairs: Mapping[str, object]) -> list[Any]:
    """Convert request parameters to `KeyValuePair` messages."""
    return [messages().KeyValuePair(key=key, value=str(value)) for key, value in pairs.items()]
