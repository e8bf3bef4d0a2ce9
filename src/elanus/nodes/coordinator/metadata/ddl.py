"""Crash-safe DDL on shards: store an intent, log a record in every shard's WAL, then commit to the catalog.

The commit removes the intent, and only then does the call return. Each step is idempotent, so any leader can replay an
intent from the start: WAL records carry the intent and its id, the commit compares the records that it replaces, and an
intent that no longer exists has been committed. Only one intent is open at a time. A step that fails transiently (a WAL
being reopened, a full disk) is retried until it succeeds, and no other change runs meanwhile.

An abandoned intent would be applied by the next leader to a catalog that it was not written for, creating for example
two partitions of one name, of which a drop removes only one. So a coordinator that cannot complete its intent, or does
not know whether it was stored, starts nothing else and steps down. The intent's transaction is guarded by its term, so
in the next term the intent either exists or never will.

An intent that the next leader cannot complete either must not keep it from serving everything else. A creation or a
schema change is rolled back, including in the shards. Any other intent is set aside and retried by each later leader;
until it succeeds, the collection can be dropped but accepts no other shard-level DDL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from elanus.access.grants import without_collection
from elanus.base.errors import (
    Action,
    ElanusError,
    FencedError,
    OutcomeUnknownError,
    UnavailableError,
    is_transient,
)
from elanus.base.limits import KIB, META_VALUE_BYTES_MAX
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.retry import retry
from elanus.meta.access import fetch_policy
from elanus.meta.backup_manifest import CollectionBackupManifest, decode_backup_manifest
from elanus.meta.catalog import (
    alter_schema,
    combine,
    create,
    create_collection,
    fetch,
    fetch_all,
    put_principals,
    remove,
    replace,
    run,
    tombstone,
)
from elanus.meta.manifests import EditRefusal, ShardEdit
from elanus.meta.records import (
    INTENTS,
    Alias,
    Collection,
    CollectionState,
    Database,
    DroppedCollection,
    Intent,
    RestoreRecord,
    RestoreState,
    SchemaVersion,
    ShardPointer,
    encode,
    restore_key,
    shard_key,
)
from elanus.meta.store import TRANSACTION_BYTES_MAX, Compare, Transaction
from elanus.model.channel import Position, pchannel_of
from elanus.model.errors import BadParameterError, ChannelNotAvailableError, RequestError
from elanus.model.schema import CollectionSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.model.wal_records import ChangeKind, ShardChange
from elanus.nodes.coordinator.backup.file_pins import ended
from elanus.nodes.coordinator.balance.owner_calls import Owners
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.nodes.coordinator.metadata.ddl_intents import (
    AlterSchema,
    Body,
    CreateCollection,
    CreatePartition,
    DropCollection,
    DropPartition,
    RestoreCollections,
    TruncateCollection,
    collection_of,
    decode_body,
    encode_body,
)
from elanus.nodes.coordinator.metadata.ddl_log import DdlLog
from elanus.nodes.protocols.contracts import ShardTarget, Streaming
from elanus.objects.checksums import read_verified

RETRY_S: Final = 0.5
DDL_BYTES_MAX: Final = META_VALUE_BYTES_MAX - 16 * KIB
"""Maximum size of a collection record, leaving headroom for what later intents, such as its drop, add."""
CHANGE_BYTES_MAX: Final = TRANSACTION_BYTES_MAX - 64 * KIB
"""Maximum size of a collection record plus its schema, which share a transaction with the shard pointers."""


class ShardDdl:
    """Executes DDL intents. `owners` are the streaming nodes that own the pchannels."""

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        guard: Compare,
        owners: Owners,
        definitions: DdlLog,
        term: int,
    ) -> None:
        self._context = context
        self._meta = context.meta
        self._catalog = catalog
        self._guard = guard
        self._owners = owners
        self._ddl_log = definitions
        self._term = term
        self._manifests = context.manifests
        self.last_drop_ms = context.runtime.clock.now_ms()
        """No drop or truncation ended after this time. Those of earlier leaders are not known."""
        self._last_dropped_id = 0
        self._is_in_doubt = False
        self._deferred: dict[int, str] = {}
        """The failure reason for each collection with an intent that was set aside."""

    async def begin(self, intent_id: int, body: Body, also: Transaction | None = None) -> None:
        """Store an intent, atomically with `also`, and run it to completion.

        Raises UnavailableError if an earlier intent is in doubt, or OutcomeUnknownError if the next leader decides the
        outcome.
        """
        if self._is_in_doubt:
            raise UnavailableError("the coordinator is stepping down; it is safe to retry")
        reason = "" if isinstance(body, DropCollection) else self._deferred.get(collection_of(body), "")
        if reason:
            raise RequestError(
                f"an earlier change of the collection cannot be finished, it can only be dropped: {reason}"
            )
        intent = Intent(
            intent_id=intent_id, kind=type(body).__name__, collection_id=collection_of(body), body=encode_body(body)
        )
        defined = await self._ddl_log.logged(also or Transaction())
        try:
            await run(self._meta, create(intent) + defined, (self._guard,))
        except OutcomeUnknownError:
            self.doubt()
            raise
        try:
            await self._run_to_completion(intent)
        except FencedError as error:
            self.doubt()
            raise OutcomeUnknownError(f"the next coordinator will continue the operation: {error.message}") from error
        except ElanusError:
            self.doubt()
            raise

    def doubt(self) -> None:
        """Reject further DDL and step down, because the catalog's state is unknown."""
        self._is_in_doubt = True
        with suppress(UnavailableError):  # Leadership has already ended.
            self._context.runtime.tasks.spawn(_end_leadership(), name="give up the lead")

    async def finish_all(self) -> bool:
        """Complete the intents that earlier leaders left open, in order. Return whether there were any."""
        intents = await fetch_all(self._meta, Intent, INTENTS)
        for stored in intents:
            try:
                await self._run_to_completion(stored.record)
            except ElanusError as error:
                if error.action is Action.FENCED:
                    raise
                await self._roll_back_or_defer(stored.record, error.message)
        return bool(intents)

    async def _run_to_completion(self, intent: Intent) -> None:
        """Run an intent to completion, retrying after transient errors."""
        runtime = self._context.runtime
        has_failed = False

        async def attempt() -> None:
            if has_failed:
                await self._catalog.refresh_collection(intent.collection_id)
            with isolate_errors(runtime.tasks, f"{intent.kind} {intent.intent_id}"):
                await self.finish(intent)

        def report(error: ElanusError) -> None:
            nonlocal has_failed
            has_failed = True
            self._context.events.warning("ddl.step_failed", intent=intent.kind, error=error.message)

        await retry(runtime.clock, attempt, Backoff.fixed(RETRY_S), on=ElanusError, only_if=is_transient, report=report)

    async def finish(self, intent: Intent) -> None:
        """Run an intent's remaining steps."""
        body = decode_body(intent)
        if not isinstance(body, CreateCollection | RestoreCollections) and not self._is_there(body.collection_id):
            await self._commit(intent, Transaction())  # Dropped since the intent was set aside.
            return
        match body:
            case CreateCollection() as body:
                await self._create_collection(intent, body)
            case DropCollection() as body:
                await self._drop_collection(intent, body)
            case CreatePartition() as body:
                await self._create_partition(intent, body)
            case DropPartition() as body:
                await self._drop_partition(intent, body)
            case AlterSchema() as body:
                await self._alter_schema(intent, body)
            case TruncateCollection() as body:
                await self._truncate(intent, body)
            case RestoreCollections() as body:
                await self._restore(intent, body)
        if isinstance(body, DropCollection | DropPartition | TruncateCollection):
            self.last_drop_ms = max(self.last_drop_ms, self._context.runtime.clock.now_ms())
        await self._catalog.refresh_collection(intent.collection_id)

    def _is_there(self, collection_id: int) -> bool:
        known = self._catalog.collections.get(collection_id)
        return known is not None and known.record.state is CollectionState.CREATED

    # --- intents that cannot complete -------------------------------------------------------------------------------
    async def _roll_back_or_defer(self, intent: Intent, reason: str) -> None:
        """Roll an intent back, or set it aside."""
        events, fields = self._context.events, {"intent": intent.kind, "collection": intent.collection_id}
        try:
            with isolate_errors(self._context.runtime.tasks, f"taking back {intent.kind} {intent.intent_id}"):
                await self._catalog.refresh_collection(intent.collection_id)
                if await self._roll_back(intent):
                    events.error("ddl.taken_back", **fields, error=reason)
                    return
        except ElanusError as error:
            if error.action is Action.FENCED:
                raise
            reason = f"{reason}; the rollback also failed: {error.message}"
        events.error("ddl.set_aside", **fields, error=reason)
        if intent.collection_id:
            self._deferred[intent.collection_id] = reason

    async def _roll_back(self, intent: Intent) -> bool:
        """Roll an intent back. Return False if its kind does not support rollback."""
        match decode_body(intent):
            case CreateCollection() as body:
                await self._roll_back_creation(intent, body.collection)
            case CreatePartition():
                await self._commit(intent, Transaction())  # Shards may retain an id that is never used.
            case AlterSchema() as body:
                await self._roll_back_schema(intent, body.schema)
            case _:
                return False
        return True

    async def _roll_back_creation(self, intent: Intent, collection: Collection) -> None:
        change = ShardChange(
            vchannel="",
            collection_id=collection.collection_id,
            kind=ChangeKind.DROP,
            intent_id=await self._ddl_log.next_number(),
        )
        for vchannel in collection.vchannels:
            with suppress(ChannelNotAvailableError):  # The node never learned of the collection.
                await self._apply_on_owner(msgspec.structs.replace(change, vchannel=vchannel))
        await self._commit(intent, create(DroppedCollection(collection_id=collection.collection_id)))

    async def _roll_back_schema(self, intent: Intent, schema: CollectionSchema) -> None:
        """Roll back with another change to the catalog's schema, since shards may hold the newer schema and
        its rows."""
        stored, known = await fetch(self._meta, Intent, intent.key), self._catalog.collections[intent.collection_id]
        if stored is None:
            return
        before = msgspec.structs.replace(
            known.record.schema, version=schema.version + 1, last_field_id=schema.next_field_id - 1
        )
        body = AlterSchema(intent.collection_id, before, known.record.updated_timestamp)
        back = Intent(
            intent_id=await self._ddl_log.next_number(),
            kind=intent.kind,
            collection_id=intent.collection_id,
            body=encode_body(body),
        )
        logged = await self._ddl_log.logged(remove(stored), known.record.vchannels[0])
        await run(self._meta, create(back) + logged, (self._guard,))
        await self._run_to_completion(back)

    # --- steps ------------------------------------------------------------------------------------------------------
    async def _apply_on_owner(self, change: ShardChange) -> Position:
        """Have the shard's owner log and apply the change."""
        return await self._owners.call_owner(
            pchannel_of(change.vchannel), lambda owner: owner.apply_change(change, self._term)
        )

    async def _log(self, intent: Intent, vchannels: tuple[str, ...], change: ShardChange) -> list[Position]:
        """Log the change in every shard's WAL and return its positions."""

        async def log(vchannel: str) -> Position:
            return await self._apply_on_owner(
                msgspec.structs.replace(change, vchannel=vchannel, intent_id=intent.intent_id, intent=encode(intent))
            )

        return list(await asyncio.gather(*(log(vchannel) for vchannel in vchannels)))

    async def _commit(self, intent: Intent, transaction: Transaction, vchannel: str = "") -> None:
        stored = await fetch(self._meta, Intent, intent.key)
        if stored is not None:
            logged = await self._ddl_log.logged(combine((transaction, remove(stored))), vchannel)
            await run(self._meta, logged, (self._guard,))

    async def _create_collection(self, intent: Intent, body: CreateCollection) -> None:
        collection = body.collection
        positions = await self._log(intent, collection.vchannels, _creation(collection))
        first = [
            await self._manifests.write(
                Manifest(
                    vchannel=vchannel,
                    collection_id=collection.collection_id,
                    version=0,
                    token="",
                    term=position.term,
                    flushed_through=position,
                    intent_id=intent.intent_id,
                )
            )
            for vchannel, position in zip(collection.vchannels, positions, strict=True)
        ]
        stored = await fetch(self._meta, Intent, intent.key)
        if stored is not None:
            pointers = [pointer for _, pointer in first]
            transaction = create_collection(collection, pointers, stored)
            logged = await self._ddl_log.logged(transaction, collection.vchannels[0])
            await run(self._meta, logged, (self._guard,))
        for manifest, _ in first:
            target = ShardTarget(manifest=manifest, loaded=False, coordinator_term=self._term)
            await self._owners.call_owner(pchannel_of(manifest.vchannel), partial(_set_target, target))

    async def _restore(self, intent: Intent, body: RestoreCollections) -> None:
        """Create the restore's missing databases and collections, one at a time."""
        context = self._context
        data = await read_verified(context.runtime, context.objects, body.file)
        backup = decode_backup_manifest(data, body.file.key)
        for database in backup.databases:
            if await fetch(self._meta, Database, database.key) is None:
                await self._define(create(database))
        for one in backup.collections:
            await self._restore_collection(intent, one, backup.timestamp)
        await self._catalog.refresh()  # A client that sees the restore done must find its collections.
        stored = await fetch(self._meta, RestoreRecord, restore_key(body.restore_id))
        if stored is not None:
            done = ended(stored.record, RestoreState.DONE, context.runtime.clock.now_ms())
            await self._commit(intent, replace(stored, done))

    async def _restore_collection(self, intent: Intent, one: CollectionBackupManifest, timestamp: int) -> None:
        collection = one.collection
        if await fetch(self._meta, Collection, collection.key) is None:
            for pchannel in sorted({pchannel_of(vchannel) for vchannel in collection.vchannels}):
                await self._pass_timestamp(pchannel, timestamp)
            positions = await self._log(intent, collection.vchannels, _creation(collection))
            first = [
                await self._manifests.write(_restored(manifest, position, timestamp, intent.intent_id))
                for manifest, position in zip(one.manifests, positions, strict=True)
            ]
            for part in put_principals(collection.collection_id, one.principals):
                await self._define(part, collection.vchannels[0])
            parts = [create_collection(collection, [pointer for _, pointer in first], None)]
            if one.load is not None:
                parts.append(create(one.load))
            await self._define(combine(parts), collection.vchannels[0])
        for name in one.aliases:
            alias = Alias(database_id=collection.database_id, name=name, collection_id=collection.collection_id)
            if await fetch(self._meta, Alias, alias.key) is None:
                await self._define(create(alias), collection.vchannels[0])
        for vchannel in collection.vchannels:
            head = await self._manifests.read(vchannel)
            if head is not None:
                loaded = one.load is not None
                target = ShardTarget(manifest=head.manifest, loaded=loaded, ready=False, coordinator_term=self._term)
                await self._owners.call_owner(pchannel_of(vchannel), partial(_set_target, target))

    async def _define(self, transaction: Transaction, vchannel: str = "") -> None:
        await run(self._meta, await self._ddl_log.logged(transaction, vchannel), (self._guard,))

    async def _pass_timestamp(self, pchannel: str, timestamp: int) -> None:
        """Advance the channel so that its new records are newer than the restored data."""
        await self._owners.call_owner(pchannel, lambda owner: owner.pass_timestamp(pchannel, timestamp))

    def is_dropping(self, collection_id: int) -> bool:
        """Return whether the collection's drop has begun. Its shards learn of that before the catalog does."""
        return collection_id == self._last_dropped_id or not self._catalog.database_of(collection_id)

    async def _drop_collection(self, intent: Intent, body: DropCollection) -> None:
        self._last_dropped_id = body.collection_id
        stored = self._catalog.collections[body.collection_id]
        collection = stored.record
        change = ShardChange(vchannel="", collection_id=collection.collection_id, kind=ChangeKind.DROP, intent_id=0)
        await self._log(intent, collection.vchannels, change)
        pointers = [await fetch(self._meta, ShardPointer, shard_key(vchannel)) for vchannel in collection.vchannels]
        parts = [
            replace(stored, msgspec.structs.replace(collection, state=CollectionState.DROPPING)),
            tombstone(pointer for pointer in pointers if pointer is not None),
        ]
        load = self._catalog.loads.get(collection.collection_id)
        if load is not None:
            parts.append(remove(load))
        access, database = await fetch_policy(self._meta), self._catalog.database_name(collection.database_id)
        parts.append(access.changed(without_collection(access.policy, database, collection.name)))
        await self._commit(intent, combine(parts), collection.vchannels[0])

    async def _create_partition(self, intent: Intent, body: CreatePartition) -> None:
        stored = self._catalog.collections[body.collection_id]
        collection, partition_id = stored.record, body.partition.partition_id
        change = ShardChange(
            vchannel="",
            collection_id=collection.collection_id,
            kind=ChangeKind.CREATE_PARTITION,
            intent_id=0,
            partition_ids=(partition_id,),
        )
        await self._log(intent, collection.vchannels, change)
        partitions = (*collection.partitions, body.partition)
        parts = [replace(stored, msgspec.structs.replace(collection, partitions=partitions))]
        load = self._catalog.loads.get(collection.collection_id)
        if load is not None and load.record.partition_ids is not None and load.record.loads_new_partitions:
            loaded = (*load.record.partition_ids, partition_id)
            parts.append(replace(load, msgspec.structs.replace(load.record, partition_ids=loaded)))
        await self._commit(intent, combine(parts), collection.vchannels[0])

    async def _drop_partition(self, intent: Intent, body: DropPartition) -> None:
        stored = self._catalog.collections[body.collection_id]
        collection = stored.record
        change = ShardChange(
            vchannel="",
            collection_id=collection.collection_id,
            kind=ChangeKind.DROP_PARTITION,
            intent_id=0,
            partition_ids=(body.partition_id,),
        )
        await self._log(intent, collection.vchannels, change)
        retained = tuple(one for one in collection.partitions if one.partition_id != body.partition_id)
        name = next((one.name for one in collection.partitions if one.partition_id == body.partition_id), "")
        removals = msgspec.structs.replace(collection.removals, dropped_at=body.timestamp, dropped_name=name)
        reduced = msgspec.structs.replace(
            collection, partitions=retained, history_from=body.timestamp, removals=removals
        )
        changed = replace(stored, reduced)
        await self._commit_without(intent, collection, {body.partition_id}, changed)

    async def _alter_schema(self, intent: Intent, body: AlterSchema) -> None:
        stored = self._catalog.collections[body.collection_id]
        collection = stored.record
        if collection.schema.version >= body.schema.version:  # The commit succeeded, but its reply was lost.
            return await self._commit(intent, Transaction())
        change = ShardChange(
            vchannel="",
            collection_id=collection.collection_id,
            kind=ChangeKind.ALTER_SCHEMA,
            intent_id=0,
            schema=body.schema,
        )
        await self._log(intent, collection.vchannels, change)
        changed = with_schema(collection, body)
        parts = [alter_schema(stored, changed, None)]
        load = self._catalog.loads.get(collection.collection_id)
        if load is not None and load.record.field_ids:
            loaded = tuple(one for one in load.record.field_ids if body.schema.field_by_id(one) is not None)
            parts.append(replace(load, msgspec.structs.replace(load.record, field_ids=loaded)))
        return await self._commit(intent, combine(parts), collection.vchannels[0])

    async def _truncate(self, intent: Intent, body: TruncateCollection) -> None:
        stored = self._catalog.collections[body.collection_id]
        collection = stored.record
        new_ids = {
            old.partition_id: new.partition_id
            for old, new in zip(collection.partitions, body.partitions, strict=True)
            if old.partition_id != new.partition_id
        }
        change = ShardChange(
            vchannel="",
            collection_id=collection.collection_id,
            kind=ChangeKind.REPLACE_PARTITIONS,
            intent_id=0,
            partition_ids=tuple(new_ids.values()),
            dropped_partition_ids=tuple(new_ids),
        )
        await self._log(intent, collection.vchannels, change)
        removals = msgspec.structs.replace(collection.removals, truncated_at=body.timestamp)
        emptied = msgspec.structs.replace(
            collection, partitions=body.partitions, history_from=body.timestamp, removals=removals
        )
        changed = replace(stored, emptied)
        load = self._catalog.loads.get(collection.collection_id)
        if load is not None and load.record.partition_ids is not None:
            loaded = tuple(new_ids.get(one, one) for one in load.record.partition_ids)
            changed = combine((changed, replace(load, msgspec.structs.replace(load.record, partition_ids=loaded))))
        await self._commit_without(intent, collection, set(new_ids), changed)

    async def _commit_without(
        self, intent: Intent, collection: Collection, partition_ids: set[int], changed: Transaction
    ) -> None:
        """Atomically commit the change, remove the intent, and remove these partitions from the manifests."""
        open_intent = await fetch(self._meta, Intent, intent.key)
        if open_intent is None:
            return
        edits = [ShardEdit(vchannel, without_partitions(partition_ids)) for vchannel in collection.vchannels]
        logged = await self._ddl_log.logged(combine((changed, remove(open_intent))), collection.vchannels[0])
        outcome = await self._manifests.commit(edits, (self._guard,), logged)
        if isinstance(outcome, EditRefusal):
            raise FencedError(outcome.reason)


def check_size(collection: Collection) -> None:
    """Raise BadParameterError if the records are too large for the meta store.

    Checked in advance, because a stored intent must be able to complete.
    """
    record_bytes = len(encode(collection))
    schema_bytes = len(encode(SchemaVersion(collection_id=collection.collection_id, schema=collection.schema)))
    for size_bytes, most in ((record_bytes, DDL_BYTES_MAX), (record_bytes + schema_bytes, CHANGE_BYTES_MAX)):
        if size_bytes > most:
            raise BadParameterError(
                f"the definition of collection {collection.name} would have {size_bytes} bytes, at most {most} are "
                "stored: shorten its properties, descriptions or analyzer_params"
            )


def with_schema(collection: Collection, change: AlterSchema) -> Collection:
    """Return the collection's record after the schema change."""
    known = {field.field_id for field in change.schema.fields}
    indexes = tuple(index for index in collection.indexes if index.field_id in known)
    dropped = {field.field_id: change.timestamp for field in collection.schema.fields if field.field_id not in known}
    return msgspec.structs.replace(
        collection,
        schema=change.schema,
        indexes=indexes if change.index is None else (*indexes, change.index),
        properties=collection.properties if change.properties is None else change.properties,
        updated_timestamp=change.timestamp,
        name_changes=collection.name_changes.after(collection.schema, change.schema, change.timestamp),
        fields_dropped_at=collection.fields_dropped_at | dropped,
        history_from=change.timestamp if drops_field(collection.schema, change.schema) else collection.history_from,
    )


def drops_field(old: CollectionSchema, new: CollectionSchema) -> bool:
    """Return whether a schema change removes a field."""
    return any(new.field_by_id(field.field_id) is None for field in old.fields)


def _creation(collection: Collection) -> ShardChange:
    return ShardChange(
        vchannel="",
        collection_id=collection.collection_id,
        kind=ChangeKind.CREATE,
        intent_id=0,
        schema=collection.schema,
        partition_ids=tuple(partition.partition_id for partition in collection.partitions),
    )


def _restored(manifest: Manifest, position: Position, timestamp: int, intent_id: int) -> Manifest:
    """Return a restored shard's first manifest. All its data is older than the shard's creation record."""
    return Manifest(
        vchannel=manifest.vchannel,
        collection_id=manifest.collection_id,
        version=0,
        token="",
        term=position.term,
        flushed_through=position,
        timestamp_max=timestamp,
        readable_from=timestamp,
        intent_id=intent_id,
        segments=tuple(_with_deletes_through(entry, position) for entry in manifest.segments),
    )


def _with_deletes_through(entry: SegmentEntry, position: Position) -> SegmentEntry:
    vectors = tuple(msgspec.structs.replace(vector, through=position) for vector in entry.deletion_vectors)
    return msgspec.structs.replace(entry, deletes_through=position, deletion_vectors=vectors)


async def _end_leadership() -> None:
    """End the leadership by raising FencedError in its task scope (`tasks.TaskScope`)."""
    raise FencedError("the catalog's state is unknown; the next leader will reload it")


async def _set_target(target: ShardTarget, owner: Streaming) -> None:
    await owner.set_target(target)


def without_partitions(partition_ids: set[int]) -> Callable[[Manifest], Manifest]:
    """Return the manifest edit that drops these partitions."""

    def edit(manifest: Manifest) -> Manifest:
        return msgspec.structs.replace(
            manifest,
            segments=tuple(entry for entry in manifest.segments if entry.partition_id not in partition_ids),
            dropped_partitions=tuple(sorted({*manifest.dropped_partitions, *partition_ids})),
        )

    return edit
