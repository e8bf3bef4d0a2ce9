"""The specification of one RPC: a row of `rpc_table`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeAlias

from elanus.access.authorize import Rights
from elanus.base.errors import ElanusError
from elanus.nodes.protocols.contracts import Frontend
from elanus.quotas.rates import Quota
from elanus.wire.auth.required_privileges import Need

Decode: TypeAlias = Callable[[bytes, str], Any]
Handle: TypeAlias = Callable[[Frontend, Any], Awaitable[Any]]
Encode: TypeAlias = Callable[[Any, Any], bytes]
Refuse: TypeAlias = Callable[[Any, ElanusError], bytes]
Seen: TypeAlias = Callable[[Rights, str, Any], Any]


@dataclass(frozen=True, slots=True)
class Call:
    """One row of the RPC table.

    A `mutates` call runs to completion even if its client disconnects. The optional hooks: `refuse` encodes an error
    response from the request (None if decoding failed) and the error; `seen` removes what the user may not see from the
    reply; `sign` records the calling user in the request.
    """

    name: str
    need: Need
    quota: Quota
    decode: Decode
    handle: Handle
    encode: Encode
    mutates: bool = False
    refuse: Refuse | None = None
    seen: Seen | None = None
    sign: Callable[[Any, str], Any] | None = None
    is_served: bool = True
