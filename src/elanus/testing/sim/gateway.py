"""Lets the simulator's clients in as users come: through the dispatcher, with a password, privileges and quotas.

Reads of the shared collection take turns at the three entries: a prepared statement, a gRPC message and REST's decoded
request. The policy is fixed here; `revocation` simulates how changes of it spread.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from itertools import cycle
from typing import Any, Final, NoReturn

import msgspec
import numpy as np

from elanus.access.authorize import Authorizer
from elanus.access.policy import ADMIN, Grant, Policy, Role, User
from elanus.base.telemetry.events import QUIET
from elanus.model.caller import Caller
from elanus.model.columns import Column
from elanus.model.requests import OutgoingField, QueryReply, QueryRequest, RowRequest, SearchReply, SearchRequest
from elanus.model.schema import FieldSchema
from elanus.model.statements import Arguments, PlainRows
from elanus.model.types import DataType
from elanus.nodes.proxy.proxy import Proxy
from elanus.testing.sim.plan import Plan
from elanus.testing.sim.workload import MAIN
from elanus.wire.auth.authenticate import Authenticator
from elanus.wire.auth.authorize import AccessGate
from elanus.wire.dispatch import RpcDispatcher
from elanus.wire.proto.messages import messages
from elanus.wire.rpc_spec import Call
from elanus.wire.statements import Statement

_PASSWORD_HASH: Final = "$2b$04$mrB2fmfJVxf2ahWuAiyZO.S2LbfJ94wYprCIJ4LxRVlB5.e7WAm0."
"""Of "simulated", at bcrypt's lowest cost."""
_POLICY: Final = Policy(
    version=1,
    users=(
        User(name="worker", password_hash=_PASSWORD_HASH, roles=("workers",)),
        User(name="owner", password_hash=_PASSWORD_HASH, roles=(ADMIN,)),
    ),
    roles=(Role(name="workers"), Role(name=ADMIN)),
    grants=tuple(
        Grant(role="workers", object_type="Collection", object_name=MAIN, privilege=privilege)
        for privilege in ("Search", "Query", "Insert", "Upsert", "Delete")
    ),
)
_WORKER: Final = Caller(authorization="Bearer worker:simulated")
_OWNER: Final = Caller(authorization="Bearer owner:simulated")
_INTEGER_OUTPUTS: Final = frozenset(("id", "value", "other", "count(*)"))
_STATUS_TAG: Final = b"\x0a"
"""The first byte of a protobuf response."""


class _RaisingDispatcher(RpcDispatcher):
    """Leaves errors to the simulated network, which keeps their classes for the checks."""

    def _encode_error(self, call: Call, request: Any, error: Exception) -> NoReturn:
        raise error


class Gateway:
    """Implements `contracts.Frontend`. Calls that read or write no rows go straight to the proxy."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self._privileges = Authorizer(_POLICY)
        gate = AccessGate(self, Authenticator(proxy.runtime))
        self._calls = _RaisingDispatcher(
            proxy,
            proxy.runtime,
            report=_raise,
            observe=lambda *_: None,
            gate=gate,
            observer=None,
            check_write=None,
            audit=None,
            events=QUIET,
        )
        self._entries = cycle((self._run_statement, self._send_message, None))
        self._statements: dict[bytes, Statement] = {}
        self.insert = partial(self._handle, "Insert")
        self.upsert = partial(self._handle, "Upsert")
        self.delete = partial(self._handle, "Delete")
        self.search = partial(self._read, "Search")
        self.query = partial(self._read, "Query")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._proxy, name)

    def rights(self) -> Authorizer:
        """Return the fixed privileges, for the gate."""
        return self._privileges

    def _handle(self, name: str, request: RowRequest) -> Awaitable[Any]:
        return self._calls.handle(_WORKER if request.collection == MAIN else _OWNER, name, request)

    async def _read(self, name: str, request: SearchRequest | QueryRequest) -> Any:
        enter = next(self._entries)
        is_workload = request.collection == MAIN and _INTEGER_OUTPUTS.issuperset(request.output_fields)
        if enter is None or not is_workload or request.templates:
            return await self._handle(name, request)
        response = await enter(name, request)
        assert response is not None
        return _decode_hits(response) if isinstance(request, SearchRequest) else _decode_rows(response)

    def _run_statement(self, name: str, request: SearchRequest | QueryRequest) -> Awaitable[bytes | None]:
        shape = _encode_shape(request).SerializeToString()
        if shape not in self._statements:
            self._statements[shape] = Statement(self._calls, self._proxy.runtime, name, shape, _WORKER)
        vector = request.queries.tobytes() if isinstance(request, SearchRequest) else b""
        arguments = Arguments(request.filter, request.consistency.guarantee_timestamp, None, {}, "", vector, 1)
        return self._statements[shape].run(msgspec.msgpack.encode(arguments))

    def _send_message(self, name: str, request: SearchRequest | QueryRequest) -> Awaitable[bytes | None]:
        message = _encode_shape(request)
        message.guarantee_timestamp = request.consistency.guarantee_timestamp
        if isinstance(request, SearchRequest):
            group = messages().PlaceholderGroup()
            group.placeholders.add(tag="$0", type=int(request.query_type), values=[request.queries.tobytes()])
            message.placeholder_group = group.SerializeToString()
            message.dsl = request.filter
        else:
            message.expr = request.filter
        return self._calls.handle_bytes(name, message.SerializeToString(), _WORKER)


def entry_of(proxy: Proxy, plan: Plan) -> object:
    """Return what the plan's clients call. A scripted scenario has no workload, and manages its own users."""
    return Gateway(proxy) if plan.load.clients else proxy


def _raise(error: BaseException) -> NoReturn:
    raise error


def _encode_shape(request: SearchRequest | QueryRequest) -> Any:
    """Return the request's message without its arguments."""
    params = [{"key": key, "value": value} for key, value in request.params.items()]
    if isinstance(request, SearchRequest):
        message = messages().SearchRequest(search_params=params)
    else:
        message = messages().QueryRequest(query_params=params)
    message.collection_name = request.collection
    message.partition_names.extend(request.partitions)
    message.output_fields.extend(request.output_fields)
    message.consistency_level = int(request.consistency.level)
    message.use_default_consistency = request.consistency.use_default
    return message


def _decode_hits(response: bytes) -> SearchReply:
    if response.startswith(_STATUS_TAG):
        hits = messages().methods["Search"].response.FromString(response).results
        keys = hits.ids.int_id.data
        fields = _read_columns(hits.fields_data)
    else:
        hits = msgspec.msgpack.decode(response, type=PlainRows)
        keys = hits.keys
        fields = _read_plain_rows(hits)
    return SearchReply(
        collection=MAIN,
        primary_field="id",
        counts=np.array([len(keys)]),
        keys=Column(np.array(keys, np.int64)),
        scores=np.array(hits.scores, np.float32),
        fields=fields,
    )


def _decode_rows(response: bytes) -> QueryReply:
    if response.startswith(_STATUS_TAG):
        message = messages().methods["Query"].response.FromString(response)
        fields = _read_columns(message.fields_data)
        timestamp = message.session_ts
    else:
        rows = msgspec.msgpack.decode(response, type=PlainRows)
        fields = _read_plain_rows(rows)
        timestamp = rows.session_timestamp
    names = tuple(output.field.name for output in fields)
    return QueryReply(
        collection=MAIN, primary_field="id", fields=fields, output_fields=names, session_timestamp=timestamp
    )


def _read_columns(fields_data: Sequence[Any]) -> tuple[OutgoingField, ...]:
    return _as_outputs({field.field_name: field.scalars.long_data.data for field in fields_data})


def _read_plain_rows(plain: PlainRows) -> tuple[OutgoingField, ...]:
    return _as_outputs({name: [row[at] for row in plain.rows or ()] for at, name in enumerate(plain.names)})


def _as_outputs(columns: Mapping[str, Sequence[int]]) -> tuple[OutgoingField, ...]:
    return tuple(
        OutgoingField(FieldSchema(0, name, DataType.INT64), Column(np.array(values, np.int64)))
        for name, values in columns.items()
    )
