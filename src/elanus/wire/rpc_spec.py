"""The specification of one RPC, a row of `rpc_table`: its codec, its privilege, and the filter of its listings."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

from elanus.access.authorize import Authorizer
from elanus.access.policy import ANY
from elanus.base.errors import ElanusError, InvariantError
from elanus.model.jobs import JobOwner, JobReport
from elanus.model.requests import CollectionReply, DatabaseReply
from elanus.model.schema import DEFAULT_DATABASE
from elanus.model.status import StatusReport
from elanus.nodes.protocols.contracts import Frontend
from elanus.quotas.rates import Quota
from elanus.quotas.storage import StoredSize


@dataclass(frozen=True, slots=True)
class RequiredPrivilege:
    """The privilege that a call requires.

    `privilege` is Milvus's name for it; if it is empty, any authenticated user may call. `fields` are the request
    attributes that name the objects, one or several each; without any, the call applies to the whole server or
    database. `into` is the attribute that names a second database, on all of which the privilege is also required.
    """

    privilege: str = ""
    fields: tuple[str, ...] = ()
    into: str = ""
    is_open_otherwise: bool = False
    """Whether a request that names no collection needs no privilege."""
    alternative: str = ""
    """Another privilege on the same objects that is enough too."""


MONITOR: Final = "MonitorServer"
ANYBODY: Final = RequiredPrivilege()
DESCRIBE_IF_NAMED: Final = RequiredPrivilege("DescribeCollection", ("collection",), is_open_otherwise=True)


def needs(privilege: str, *fields: str, into: str = "") -> RequiredPrivilege:
    """Return the `RequiredPrivilege` for a row of the RPC table."""
    return RequiredPrivilege(privilege, fields, into)


def visible_collections(
    privileges: Authorizer, user: str, replies: tuple[CollectionReply, ...]
) -> tuple[CollectionReply, ...]:
    """Return the collections on which the user has some grant."""
    return tuple([reply for reply in replies if privileges.sees_collection(user, reply.database, reply.name)])


def visible_databases(
    privileges: Authorizer, user: str, replies: tuple[DatabaseReply, ...]
) -> tuple[DatabaseReply, ...]:
    """Return the databases in which the user has some grant."""
    return tuple([reply for reply in replies if privileges.sees_database(user, reply.name)])


def visible_sizes(
    privileges: Authorizer, user: str, sizes: tuple[StoredSize, ...] | StatusReport | None
) -> tuple[StoredSize, ...] | StatusReport | None:
    """Return the sizes of the collections on which the user has some grant. Only monitors see a report's nodes."""
    if sizes is None:
        return None
    if isinstance(sizes, StatusReport):
        monitors = privileges.allows(user, MONITOR, DEFAULT_DATABASE, ANY)
        return sizes if monitors else StatusReport(at_ms=sizes.at_ms, mode=sizes.mode)
    return tuple([size for size in sizes if privileges.sees_collection(user, size.database, size.collection)])


def visible_jobs(privileges: Authorizer, user: str, jobs: Iterable[JobReport]) -> tuple[JobReport, ...]:
    """Return the jobs that the user may see and cancel."""

    def may_manage(owner: JobOwner) -> bool:
        return privileges.allows(user, owner.privilege, owner.database, owner.collection or ANY)

    return tuple([job for job in jobs if may_manage(job.description.owner)])


type Decode = Callable[[bytes, str], Any]
type Handle = Callable[[Frontend, Any], Awaitable[Any]]
type Encode = Callable[[Any, Any], bytes]
type Refuse = Callable[[Any, ElanusError], bytes]
type ReplyFilter = Callable[[Authorizer, str, Any], Any]


@dataclass(frozen=True, slots=True)
class Call:
    """One row of the RPC table.

    A `mutates` call runs to completion even if its client disconnects. The optional hooks: `refuse` encodes an error
    response from the request (None if decoding failed) and the error; `seen` removes what the user may not see from the
    reply; `sign` records the calling user in the request; `is_settled` says whether the work that the call polls has
    ended, for which `wire.long_poll` waits briefly.
    """

    name: str
    need: RequiredPrivilege
    quota: Quota
    decode: Decode
    handle: Handle
    encode: Encode
    mutates: bool = False
    refuse: Refuse | None = None
    seen: ReplyFilter | None = None
    sign: Callable[[Any, str], Any] | None = None
    is_served: bool = True
    is_settled: Handle | None = None


def internal_call(
    name: str,
    need: RequiredPrivilege,
    handle: Handle,
    *,
    quota: Quota = Quota.NONE,
    seen: ReplyFilter | None = None,
    mutates: bool = False,
) -> Call:
    """Return a call that Milvus lacks. It has no protobuf messages, so only a REST route can make it."""
    return Call(name, need, quota, _no_message, handle, _no_message, mutates, seen=seen)


def _no_message(*_: Any) -> Any:
    raise InvariantError("an internal call has no protobuf message")
