"""Prepared statements: calls whose request a connection has decoded and authorized once, and runs with new arguments.

A read that needs no waiting is answered at once, by the same plan as any other (`Frontend.read_inline`). Everything
else, including every error, is left to the dispatcher, which starts over with the complete request.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from elanus.access.identity import Identity
from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import INLINE_US_MAX, run_or_offload
from elanus.model.caller import Caller
from elanus.model.errors import BadParameterError, CallerError
from elanus.model.statements import STATEMENT_BYTES_MAX
from elanus.wire.auth.authorize import fix_principal
from elanus.wire.convert.statements import BAD_ARGUMENTS, CODECS, decode_arguments
from elanus.wire.dispatch import RpcDispatcher
from elanus.wire.rpc_table import CALLS

_ARGUMENT_BYTE_US: Final = 0.02
"""Cost of decoding one byte of arguments, if they are all small numbers."""
_INLINE_BYTES_MAX: Final = INLINE_US_MAX / _ARGUMENT_BYTE_US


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
        decode, self._bind, self._encode = CODECS[name]
        self._request = self._authorized = decode(message, caller.database)
        """`_authorized` is what the gate made of the request for `_user`. That holds while its epoch is `_epoch`."""
        self._user = ""
        self._epoch: object = None

    def run_inline(self, arguments: bytes, _: object = None) -> bytes | None:
        """Return the response if nothing has to be awaited for it and the call succeeds, and otherwise None."""
        gate = self._calls.gate
        if self._encode is None or len(arguments) > _INLINE_BYTES_MAX:
            return None
        try:
            if gate is not None and gate.epoch() != self._epoch:
                return None
            if isinstance(self._user, Identity) and self._user.expires_ms <= self._runtime.clock.now_ms():
                self._epoch = None
                return None
            request = fix_principal(self._user, self._bind(self._authorized, decode_arguments(arguments)))
        except (UnavailableError, CallerError, *BAD_ARGUMENTS):
            return None
        return self._calls.read_inline(self._caller, self._user, self._call, request, self._encode)

    async def run(self, arguments: bytes) -> bytes | None:
        """Return what `RpcDispatcher.handle_bytes` would for the complete request."""
        try:
            cost_us = _ARGUMENT_BYTE_US * len(arguments)
            values = await run_or_offload(self._runtime.compute, cost_us, decode_arguments, arguments)
            request = self._bind(self._request, values)
        except BAD_ARGUMENTS:
            return None
        caller = self._caller
        if values.timeout_s is not None:
            caller = replace(caller, deadline_s=self._runtime.clock.monotonic_s() + values.timeout_s)
        response = await self._calls.handle_decoded(caller, self._call, request)
        if self._encode is not None:
            with suppress(ElanusError):  # The next call is awaited too, and meets the error.
                await self._authorize()
        return response

    async def _authorize(self) -> None:
        """Authenticate the caller and check its privilege, unless nothing has changed since. Raises ElanusError."""
        gate = self._calls.gate
        if gate is not None and (epoch := gate.epoch()) != self._epoch:
            user = await gate.identify(self._caller)
            self._authorized = await gate.check(user, self._call, self._request)
            self._user, self._epoch = user, epoch
