"""Errors that a client can cause or receive, with Milvus's codes and messages.

Classes with fields build Milvus's `template[key=value]` form. `BadParameterError` appends ': invalid parameter' to its
text; `RequestError` has the same code and no suffix.
"""

from __future__ import annotations

from typing import ClassVar, Final

from elanus.base.errors import Action, ElanusError, abbreviate


class RequestError(ElanusError):
    """1100: a mistake of the caller, with the text as given. Milvus 3 uses this code where 2.6 sent 65535."""

    code = 1100
    action = Action.FIX_REQUEST


class ProviderRefusedError(RequestError):
    """65535: a model provider rejected a call. The cause may be the server's configuration, not the request."""

    code = 65535
    http_status = 0
    """The status of the provider's response."""


REFUSED_ROW_TEXT: Final = "; the model accepts other texts (for the text of row {})"
"""Ends the message of a write if the model has refused that row's text, and then accepted another. Clients match it."""


class TextRefusedError(ProviderRefusedError):
    """A model cannot take one of the texts, so the batch is halved, or its only text is skipped."""

    http_status = 413


class BadParameterError(ElanusError):
    """An invalid parameter.

    The message is `text`, ': invalid parameter', any expected and actual values, and `advice`. A copy, or
    one from another process, has only the message.
    """

    code = 1100
    action = Action.FIX_REQUEST
    reason = ""
    advice = ""

    def __init__(self, text: str, *, expected: object = None, actual: object = None, advice: str = "") -> None:
        self.reason, self.advice = text, advice
        tail = ("" if expected is None and actual is None else f"[expected={expected}][actual={actual}]") + advice
        super().__init__(f"{text}: invalid parameter{tail}" if text else f"invalid parameter{tail}")


class CallerError(ElanusError):
    """The caller is not authenticated or not authorized.

    Reported as a gRPC (`grpc_status`) or HTTP status rather than in the RPC's response. REST also includes `code`.
    """

    grpc_status: ClassVar[str] = "PERMISSION_DENIED"


class NotAuthenticatedError(CallerError):
    """The user name or password is missing or wrong."""

    code = 1800
    grpc_status = "UNAUTHENTICATED"


class NotPermittedError(CallerError):
    """The user lacks the privilege."""

    def __init__(self, privilege: str, user: str, database: str) -> None:
        super().__init__(f"Privilege{privilege}: permission deny to {user} in the `{database}` database")


class UnsupportedError(ElanusError):
    """The server does not support this call or option yet. Nothing was done."""

    code = 10
    action = Action.UNSUPPORTED

    def __init__(self, what: str) -> None:
        super().__init__(f"{what}: service unimplemented")


class ReadOnlyError(ElanusError):
    """The store was opened read-only. Nothing was done."""

    code = 1400
    action = Action.FIX_REQUEST

    def __init__(self, call: str) -> None:
        super().__init__(f"{call} is refused because the store is open read-only; open it without that option to write")


class _NamedError(ElanusError):
    """An error whose message has the form `[prefix: ]template[key=value]...`."""

    template: ClassVar[str] = ""
    keys: ClassVar[tuple[str, ...]] = ()

    def __init__(self, *values: object, prefix: str = "") -> None:
        fields = "".join(f"[{key}={abbreviate(str(value))}]" for key, value in zip(self.keys, values, strict=True))
        super().__init__(f"{prefix}: {self.template}{fields}" if prefix else f"{self.template}{fields}")


class CollectionNotFoundError(_NamedError):
    """The collection does not exist."""

    code = 100
    template = "collection not found"
    keys: ClassVar[tuple[str, ...]] = ("database", "collection")


class AliasedCollectionNotFoundError(CollectionNotFoundError):
    """The target collection of an alias does not exist."""

    keys = ("collection",)


class CollectionNotLoadedError(_NamedError):
    """The collection is not loaded."""

    code = 101
    template = "collection not loaded"
    keys = ("collection",)


class CollectionLimitError(_NamedError):
    """The maximum number of collections is reached."""

    code = 102
    template = "exceeded the limit number of collections"
    keys = ("limit",)


class CollectionNotFullyLoadedError(_NamedError):
    """The collection is still loading; retry later."""

    code = 103
    action = Action.RETRY
    template = "collection not fully loaded"
    keys = ("collection",)


class CollectionLoadedError(_NamedError):
    """The operation requires the collection to be released first."""

    code = 104
    template = "collection already loaded"
    keys = ("collection",)


class SchemaMismatchError(_NamedError):
    """The client's cached schema is stale; pymilvus drops its cache and retries."""

    code = 109
    template = "collection schema mismatch"
    keys = ("collection",)


class SchemaChangedError(SchemaMismatchError):
    """A shard has a newer schema than the proxy. Nothing was done.

    The proxy fetches the latest schema, which is available once the change completes.
    """


class StaleCacheError(SchemaChangedError):
    """The proxy may have missed a change of the collection's names or properties. Nothing was done."""


class PartitionNotFoundError(_NamedError):
    """The partition does not exist."""

    code = 200
    template = "partition not found"
    keys = ("partition",)


class PartitionNotLoadedError(_NamedError):
    """The partition is not loaded."""

    code = 201
    template = "partition not loaded"
    keys = ("partition",)


class ChannelNotAvailableError(_NamedError):
    """This node does not own the shard now; the proxy refreshes its route and retries."""

    code = 503
    action = Action.ELSEWHERE
    template = "channel not available"
    keys = ("channel",)


class SegmentNotFoundError(_NamedError):
    """The segment is not on this node; the caller retries the shard with its latest view."""

    code = 600
    action = Action.ELSEWHERE
    template = "segment not found"
    keys = ("segment",)


class ResourceGroupNotFoundError(_NamedError):
    """The resource group does not exist."""

    code = 300
    template = "resource group not found"
    keys = ("rg",)


class ResourceGroupExistsError(_NamedError):
    """The resource group already exists with a different configuration."""

    code = 301
    template = "resource group already exist, but create with different config"
    keys = ("rg",)


class ResourceGroupLimitError(_NamedError):
    """The maximum number of resource groups is reached."""

    code = 302
    template = "resource group num reach limit"
    keys = ("rg", "limit")


class ResourceGroupConfigError(_NamedError):
    """The resource group configuration is invalid."""

    code = 303
    template = "resource group illegal config"
    keys = ("rg",)


class ResourceGroupTooSmallError(_NamedError):
    """The resource group has too few nodes."""

    code = 304
    template = "resource group node not enough"
    keys = ("rg", "currentNodeNum", "expectedNodeNum")


class IndexNotFoundError(_NamedError):
    """No index has this name."""

    code = 700
    template = "index not found"
    keys = ("indexName",)


class NoIndexError(_NamedError):
    """The collection has no index."""

    code = 700
    template = "index not found"
    keys = ("collection",)


class DatabaseNotFoundError(_NamedError):
    """The database does not exist."""

    code = 800
    template = "database not found"
    keys = ("database",)


class DatabaseLimitError(_NamedError):
    """The maximum number of databases is reached."""

    code = 801
    template = "exceeded the limit number of database"
    keys = ("limit",)


class DatabaseNameError(_NamedError):
    """The database name is invalid."""

    code = 802
    template = "invalid database name"
    keys = ("database",)


class AliasNotFoundError(_NamedError):
    """The alias does not exist."""

    code = 1600
    template = "alias not found"
    keys = ("database", "alias")


class AliasNameConflictError(_NamedError):
    """An alias and a collection would have the same name."""

    code = 1601
    template = "alias and collection name conflict"
    keys = ("database", "alias")


class AliasExistsError(_NamedError):
    """The alias already exists."""

    code = 1602
    template = "alias already exist"
    keys = ("database", "alias")


class FieldNotFoundError(_NamedError):
    """The field does not exist."""

    code = 1700
    template = "field not found"
    keys = ("field",)


class FieldNameError(_NamedError):
    """The field name is invalid."""

    code = 1701
    template = "field name invalid"
    keys = ("field",)


class DeniedError(_NamedError):
    """Reads or writes are disabled for the database."""

    code = 9
    action = Action.FIX_REQUEST
    template = "quota exceeded"
    keys = ("reason",)

    def __init__(self) -> None:
        super().__init__("access has been disabled by the administrator")


class ImportFailedError(ElanusError):
    """The files cannot be imported as they are, or the import job does not exist."""

    code = 2100

    def __init__(self, text: str) -> None:
        super().__init__(f"{text}: importing data failed")


class SnapshotNotFoundError(_NamedError):
    """The snapshot does not exist."""

    code = 2600
    template = "snapshot not found"
    keys = ("snapshot",)


class SnapshotPinnedError(_NamedError):
    """The snapshot is pinned because it is being copied or restored."""

    code = 2601
    template = "snapshot is pinned"
    keys = ("snapshot",)


class MemoryLimitError(ElanusError):
    """The data to load does not fit in memory: release something, or load less."""

    code = 3

    def __init__(self, predicted_bytes: int, limit_bytes: int) -> None:
        super().__init__(f"memory limit exceeded[predict={predicted_bytes}][limit={limit_bytes}]")


class FunctionUnavailableError(ElanusError):
    """The service behind a schema function is not responding. Nothing was done; it is safe to retry."""

    code = 2
    action = Action.RETRY


class ReadTimeoutError(ElanusError):
    """The shard did not become readable before the timeout."""

    code = 10001
    action = Action.RETRY


class ShardNotReadyError(ReadTimeoutError):
    """The shard is not readable, and no query node reports loading it. The proxy retries until its retry timeout."""


class ShardLoadingError(ReadTimeoutError):
    """The shard is not readable yet, but its segments are being loaded. The proxy keeps waiting."""


class WriteConflictError(ElanusError):
    """A key of a guarded write changed after it was read. Nothing was done: repeat the read, then the write."""

    code = 2200
    action = Action.RETRY


class WriteIdExpiredError(ElanusError):
    """A channel's owner no longer remembers write ids as old as this one. This attempt did nothing."""

    code = 5
    action = Action.UNKNOWN


class DeletesBehindError(ElanusError):
    """A query node has not applied all deletes that a read needs.

    The caller sends the missing range or reloads the segment, then retries. It does not need to parse the message.
    """

    code = 600
    action = Action.ELSEWHERE
