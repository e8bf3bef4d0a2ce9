"""Prepared statements: calls whose request a connection has decoded once, and runs with new arguments.

A statement saves only decoding. The dispatcher authenticates, admits and runs each of its calls like any other.
"""

from __future__ import annotations

import dataclasses
from typing import Final

from msgspec.structs import replace

from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import run_or_offload
from elanus.model.caller import Caller
from elanus.model.errors import BadParameterError
from elanus.model.statements import STATEMENT_BYTES_MAX
from elanus.wire.convert.statements import BAD_ARGUMENTS, CODECS, decode_arguments
from elanus.wire.dispatch import RpcDispatcher
from elanus.wire.rpc_table import CALLS

_ARGUMENT_BYTE_US: Final = 0.02
"""Cost of decoding one byte of arguments, if they are all small numbers."""


class Statement:
    """One prepared call of one connection."""

    def __init__(self, calls: RpcDispatcher, runtime: Runtime, name: str, message: bytes, caller: Caller) -> None:
        """Decode a request of one of `CODECS`. Raises ElanusError or protobuf's DecodeError."""
        if len(message) > STATEMENT_BYTES_MAX:
            raise BadParameterError(f"a prepared statement may have {STATEMENT_BYTES_MAX} bytes")
        self._calls = calls
        self._runtime = runtime
        self._call = CALLS[name]
        self._caller = caller
        decode, self._fill, encode = CODECS[name]
        self._request = decode(message, caller.database)
        if encode is not None:
            self._call = dataclasses.replace(self._call, encode=lambda _, reply: encode(reply))

    async def run(self, arguments: bytes) -> bytes | None:
        """Return what `RpcDispatcher.handle_bytes` would for the complete request."""
        try:
            cost_us = _ARGUMENT_BYTE_US * len(arguments)
            values = await run_or_offload(self._runtime.compute, cost_us, decode_arguments, arguments)
            request = self._fill(self._request, values)
        except BAD_ARGUMENTS:
            return None
        caller = self._caller
        if values.timeout_s is not None:
            caller = replace(caller, deadline_s=self._runtime.clock.monotonic_s() + values.timeout_s)
        return await self._calls.handle_decoded(caller, self._call, request)
