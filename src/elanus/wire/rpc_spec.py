"""What the table says of a call."""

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
    """One row of the table. A `mutates` call that has begun is carried through when its client goes away. `refuse`,
    where set, writes the response of a refused call from the request (None when it could not be decoded) and the
    error. `seen`, where set, leaves in the reply what a user may know of; `sign` writes the user who calls into the
    request."""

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
