"""The RBAC check before each call. `access.authorize` decides; this module finds the objects that it decides about.

A collection's name or alias is resolved once. The privilege is checked for the collection that it resolves to, and the
request then carries that collection's id (`CollectionRequest.authorized_id`), so the action reaches the same collection
even if the name moves meanwhile. A grant on a whole database covers whatever a name in it resolves to, so such requests
need no id. A job belongs to its collection, whichever database the caller names.

A refusal is the same whether or not the object exists.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace

from elanus.access.api_keys import NewKeyRequest, RevokeKey
from elanus.access.authorize import Authorizer
from elanus.access.grants import GrantFilter
from elanus.access.identity import Identity
from elanus.access.policy import ANY, ROOT
from elanus.access.privileges import ACT_AS_PRINCIPAL, OF_SNAPSHOTS, PRIVILEGES, ObjectType, PrivilegeLevel
from elanus.base.errors import UnavailableError
from elanus.base.runtime.tasks import take_turns
from elanus.model.caller import Caller
from elanus.model.errors import (
    BadParameterError,
    CallerError,
    DatabaseNotFoundError,
    ImportFailedError,
    NotPermittedError,
)
from elanus.model.imports import ImportJobReply, ImportJobsRequest, ImportRequest, is_upsert
from elanus.model.jobs import CancelJobRequest, JobReport
from elanus.model.properties import ROW_SECURITY_PROPERTIES
from elanus.model.requests import (
    AddFieldRequest,
    AlterPropertiesRequest,
    CollectionRequest,
    FlushRequest,
    InsertRequest,
    Request,
    RowRequest,
)
from elanus.model.row_edits import EditRequest
from elanus.model.schema import DEFAULT_DATABASE
from elanus.model.snapshots import RestoreJobsRequest, SnapshotRestoreReply
from elanus.nodes.cluster.protocol_version import CHECKS_PRINCIPALS, ClusterProtocol
from elanus.wire.auth.authenticate import Authenticator
from elanus.wire.rpc_spec import Call, RequiredPrivilege, visible_jobs

_ADDING: Final = RequiredPrivilege("AddCollectionField", ("collection",))
_ID_FIELDS: Final = {"collection": "authorized_id", "alias": "authorized_alias_id"}
"""For each request field that names a collection, the field that receives its id."""


class AccessState(Protocol):
    """What the gate needs from the proxy."""

    @property
    def protocol(self) -> ClusterProtocol: ...

    def rights(self) -> Authorizer:
        """Return the rights of the newest policy. Raises UnavailableError if the cached policy has expired."""
        ...

    async def resolve(self, request: CollectionRequest) -> tuple[str, str, int]:
        """Return the database, name and id of the collection that a name, alias or id refers to.

        If there is none, return the given names, or empty ones for an id, and `NO_COLLECTION`.
        """
        ...

    async def import_jobs(self, request: ImportJobsRequest) -> tuple[ImportJobReply, ...]: ...

    async def snapshot_restores(self, request: RestoreJobsRequest) -> tuple[SnapshotRestoreReply, ...]: ...

    async def list_jobs(self) -> tuple[JobReport, ...]: ...


class Subject(NamedTuple):
    """An object that a request refers to, by `name` or `collection_id`; the name `*` stands for the whole database.

    `field` is the request field that holds the name.
    """

    database: str
    name: str
    collection_id: int = 0
    field: str = ""


class AccessGate:
    """Implements `wire.dispatch.CachingGate`."""

    def __init__(self, known: AccessState, logins: Authenticator) -> None:
        self._known = known
        self._logins = logins
        self._has_secret_logins = False

    async def identify(self, caller: Caller) -> str:
        while True:
            privileges = self._known.rights()
            user = await self._logins.user_of(caller, privileges)
            if privileges is self._known.rights():  # The password was not changed while it was checked.
                return user

    def find_identity(self, caller: Caller) -> str | None:
        try:
            return self._logins.cached_user_of(caller, self._known.rights())
        except UnavailableError:  # `identify` will raise it.
            return None

    async def has_secret_logins(self) -> bool:
        with suppress(UnavailableError):  # The policy has expired, so the last one decides, and calls fail anyway.
            self._has_secret_logins = not await self._logins.has_default_password(self._known.rights())
        return self._has_secret_logins

    async def check(self, user: str, call: Call, request: Any) -> Any:
        if isinstance(request, NewKeyRequest | RevokeKey):
            _check_key_change(self._known.rights(), user, request)
            return request
        if isinstance(request, CancelJobRequest):
            await self._check_cancel(user, request.job_id)
            return request
        request = fix_principal(user, request)
        if isinstance(request, InsertRequest) and (request.keeps_keys or request.keeps_outputs):
            request = await self._check_keeping(user, call, request)
        else:
            request = await self._check_call(user, call, request)
        if isinstance(request, EditRequest):
            request = await self._check_also(user, "Query", request)
            if request.source:
                request = await self._check_source(user, request)
        if isinstance(request, ImportRequest) and is_upsert(request.options):
            request = await self._check_also(user, "Delete", request)
        if isinstance(request, RowRequest) and request.skip_rls:
            return await self._check_skip(user, request)
        if isinstance(request, RowRequest) and _names_other_principal(user, request):
            return await self._check_principal(user, request)
        if isinstance(request, AlterPropertiesRequest) and request.changes_any(ROW_SECURITY_PROPERTIES):
            return await self._check_also(user, "ManageRLS", request)
        return request

    async def _check_cancel(self, user: str, job_id: int) -> None:
        """Raise CallerError unless the user has the job's privilege. Only a superuser learns that there is no job."""
        if self._known.rights().is_superuser(user):
            return
        jobs = [job for job in await self._known.list_jobs() if job.job_id == job_id]
        if not visible_jobs(self._known.rights(), user, jobs):
            raise CallerError(f"permission deny: {user} may cancel no job with the id {job_id}")

    async def _check_also[C: CollectionRequest](self, user: str, privilege: str, request: C) -> C:
        """Check a second privilege on the collection that the call was authorized for."""
        checked_id = request.authorized_id
        name = "" if checked_id else request.collection
        subject = Subject(request.database or DEFAULT_DATABASE, name, checked_id or request.collection_id)
        return replace(request, authorized_id=await self._authorize(user, privilege, subject))

    async def _check_keeping(self, user: str, call: Call, request: InsertRequest) -> InsertRequest:
        """Check a write that brings generated values, and mark it if the user could not allow those by a property.

        An upsert that keeps its keys stands for a delete and an insert, so their privileges do too.
        """
        try:
            request = await self._check_call(user, call, request)
        except NotPermittedError:
            if not request.keeps_keys:
                raise
            request = await self._check_also(user, "Insert", request)
            request = await self._check_also(user, "Delete", request)
        try:
            return await self._check_also(user, "CreateCollection", request)  # which AlterCollection needs
        except NotPermittedError:
            return replace(request, keeping_denied_to=user)

    async def _check_source(self, user: str, request: EditRequest) -> EditRequest:
        """Check that the user may read the source of an undelete, and skip its row policies if that is asked."""
        subject = Subject(request.database or DEFAULT_DATABASE, request.source)
        source_id = await self._authorize(user, "Query", subject)
        request = replace(request, authorized_source_id=source_id)
        if request.skip_rls:
            try:
                await self._authorize(user, "SkipRLS", subject._replace(collection_id=source_id))
            except NotPermittedError:
                return replace(request, skip_denied_to=str(user))
        return request

    async def _check_skip(self, user: str, request: RowRequest) -> RowRequest:
        """Mark a request that may not skip row policies. Only a protected collection refuses it."""
        try:
            return await self._check_also(user, "SkipRLS", request)
        except NotPermittedError:
            return replace(request, skip_denied_to=str(user))

    async def _check_principal(self, user: str, request: RowRequest) -> RowRequest:
        """Mark a request that may not name its principal. Only a protected collection refuses it.

        An undelete also reads its source as that principal.
        """
        if self._known.rights().allows(user, ACT_AS_PRINCIPAL, ANY, ANY):
            return request
        if self._known.protocol.active < CHECKS_PRINCIPALS:
            return request
        try:
            if isinstance(request, EditRequest) and request.source:
                source = Subject(request.database or DEFAULT_DATABASE, request.source, request.authorized_source_id)
                request = replace(request, authorized_source_id=await self._authorize(user, ACT_AS_PRINCIPAL, source))
            return await self._check_also(user, ACT_AS_PRINCIPAL, request)
        except NotPermittedError:
            return replace(request, principal_denied_to=str(user))

    async def _check_call(self, user: str, call: Call, request: Any) -> Any:
        # Adding a field takes the same privilege by either call.
        need = _ADDING if isinstance(request, AddFieldRequest) else call.need
        if not need.privilege or (need.is_open_otherwise and not _names_collection(request)):
            return request
        privileges = self._known.rights()
        if privileges.allows(user, need.privilege, ANY, ANY):
            return request
        if need.privilege in OF_SNAPSHOTS and isinstance(request, CollectionRequest):
            request = replace(request, is_confined=True)
        if isinstance(request, GrantFilter) and privileges.has_role(user, request.role):
            return request  # Every user may see the grants of their own roles.
        if isinstance(request, ImportJobsRequest | RestoreJobsRequest) and request.job_id is not None:
            if not await self._owns_job(user, need.privilege, request):
                raise NotPermittedError(need.privilege, user, request.database or DEFAULT_DATABASE)
            return request
        is_about_cluster = not need.fields and PRIVILEGES[need.privilege].level is PrivilegeLevel.CLUSTER
        if is_about_cluster or not _has_request(request):
            # Decided in the default database: all privileges on another one give no say over users or databases.
            await self._authorize(user, need.privilege, Subject(DEFAULT_DATABASE, ANY))
            return request
        if need.alternative:
            with suppress(NotPermittedError):
                return await self._check_each(user, RequiredPrivilege(need.alternative, need.fields), request)
        return await self._check_each(user, need, request)

    async def _check_each(self, user: str, need: RequiredPrivilege, request: Any) -> Any:
        """Check a request, or each request in a tuple, and return it with the ids that its names resolved to."""
        if isinstance(request, tuple):
            return tuple([await self._check_each(user, need, part) async for part in take_turns(request)])
        if isinstance(request, Request):
            subjects = subjects_of(need, request)
            ids = [await self._authorize(user, need.privilege, subject) async for subject in take_turns(subjects)]
            if isinstance(request, FlushRequest) and len(ids) == len(request.collections):
                return replace(request, authorized_ids=tuple(ids))
            for subject, collection_id in zip(subjects, ids, strict=True):
                if collection_id and subject.field in _ID_FIELDS:
                    request = replace(request, **{_ID_FIELDS[subject.field]: collection_id})
        return request

    async def _authorize(self, user: str, privilege: str, subject: Subject) -> int:
        """Return the id that the subject resolved to, or 0 if it needed no resolving. Raises NotPermittedError."""
        database, name, collection_id, _ = subject
        if PRIVILEGES[privilege].object_type is ObjectType.USER:
            if name == user:  # Users may do everything about themselves.
                return 0
        elif collection_id or (name != ANY and not self._known.rights().allows(user, privilege, database, ANY)):
            request = CollectionRequest(database=database, collection=name, collection_id=collection_id)
            database, name, collection_id = await self._known.resolve(request)
        if not self._known.rights().allows(user, privilege, database, name):
            raise NotPermittedError(privilege, user, subject.database)
        return collection_id

    async def _owns_job(self, user: str, privilege: str, request: ImportJobsRequest | RestoreJobsRequest) -> bool:
        """Return whether the user has the privilege on the job's collection: an import's target, a restore's source.

        Once that collection is gone, the job belongs to its database.
        """
        try:
            if isinstance(request, ImportJobsRequest):
                (imported,) = await self._known.import_jobs(request)
                database, collection_id = imported.database, imported.collection_id
            else:
                (restored,) = await self._known.snapshot_restores(request)
                database, collection_id = restored.database, restored.source_id
        except BadParameterError, DatabaseNotFoundError, ImportFailedError:  # There is no such job.
            return self._known.rights().allows(user, privilege, request.database or DEFAULT_DATABASE, ANY)
        home, name = "", ""
        if collection_id:
            home, name, _ = await self._known.resolve(CollectionRequest(collection_id=collection_id))
        elif self._known.rights().allows(user, "RestoreExternalSnapshot", DEFAULT_DATABASE, ANY):
            return True
        return self._known.rights().allows(user, privilege, home or database, name or ANY)

    def seen(self, user: str, call: Call, reply: Any) -> Any:
        return reply if call.seen is None else call.seen(self._known.rights(), user, reply)


def fix_principal(user: str, request: Any) -> Any:
    """Return the request with the principal that the credential fixes. Raises CallerError if it names another."""
    if not isinstance(user, Identity) or not user.principal or not isinstance(request, RowRequest):
        return request
    if request.principal not in ("", user.principal):
        raise CallerError(f"permission deny: the token is for the principal {user.principal}; omit rls_principal")
    return replace(request, principal=user.principal)


def _names_other_principal(user: str, request: RowRequest) -> bool:
    """Return whether the request's principal is neither the user nor the one that the credential fixes."""
    fixed = user.principal if isinstance(user, Identity) else ""
    return request.principal not in ("", user, fixed)


def _check_key_change(privileges: Authorizer, user: str, request: NewKeyRequest | RevokeKey) -> None:
    """Raise CallerError unless the user may create or revoke the API key."""
    if isinstance(request, RevokeKey):
        owner, _ = privileges.find_key(request.key_id)
        if owner != user and not privileges.allows(user, "UpdateUser", DEFAULT_DATABASE, owner or ANY):
            raise NotPermittedError("UpdateUser", user, DEFAULT_DATABASE)
    elif isinstance(user, Identity) and user.key_id:
        raise CallerError("permission deny: an API key cannot create keys; log in with a password")
    elif request.user != user and (request.user == ROOT or not privileges.is_superuser(user)):
        # Whoever creates a key can act as its user, which is more than UpdateUser allows.
        raise CallerError("permission deny: a key for another user needs the role admin, and one for root needs root")


def subjects_of(need: RequiredPrivilege, request: Request) -> list[Subject]:
    """Return the objects on which the request needs the privilege."""
    database = request.database or DEFAULT_DATABASE
    subjects = [
        Subject(database, name, 0, field) for field in need.fields for name in _names(getattr(request, field, ""))
    ]
    if not subjects:
        collection_id = getattr(request, "collection_id", 0) if need.fields else 0
        subjects.append(Subject(database, "" if collection_id else ANY, collection_id))
    if need.into and getattr(request, need.into):
        subjects.append(Subject(getattr(request, need.into), ANY))
    return subjects


def _names_collection(request: Any) -> bool:
    return isinstance(request, CollectionRequest) and bool(request.collection or request.collection_id)


def _has_request(request: Any) -> bool:
    """Return whether a decoded value is a request, or a tuple that contains one."""
    return isinstance(request, Request) or (isinstance(request, tuple) and any(map(_has_request, request)))


def _names(value: str | tuple[str, ...]) -> tuple[str, ...]:
    named = (value,) if isinstance(value, str) else value
    return tuple(name for name in named if name)
