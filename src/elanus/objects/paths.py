"""The layout of object keys. No other module builds or parses a key.

    cluster                                                                   the store's cluster id
    transfer                                                                  marks an unfinished migration to here
    probe/<token>                                                             written and deleted at startup
    catalog/<intent id>-<token>.snapshot                                      catalog checkpoint after a DDL operation
    file-resource/<hash of the name>.json                                     a registered file resource
    spill/<expiry: Unix ms>-<token>.result                                    a spilled result or listing; upload parts
    wal/<pchannel>/<term>/<sequence>                                          a slot of the object-store WAL
    wal/<pchannel>/<term>/merged/<start sequence>-<end sequence>              the small slots of that range
    wal/<pchannel>/<term>/head                                                marks that the term was opened
    wal/<pchannel>/truncated/<term>-<sequence>                                earlier slots may be deleted
    wal/truncations/<pchannel>/<term>-<sequence>-<owner's term>-<token>       where a WAL on a broker must start
    wal/metadata/…                                                            the journal of a server on a bucket
    wal/metadata/claims/<term>                                                makes a server the store's owner
    wal/metadata/checkpoints/<revision>                                       all of its metadata
    collection/<moment id>-<token>.moment                                     manifest of a pinned backup point
    collection/<restore id>-<token>.restore                                   plan of a restore
    collection/<collection id>/<vchannel>/
        manifests/<version>-<token>.manifest
        deletes/<through: term-sequence-offset>-<token>.parquet
        deletes/segment-<segment id>-<token>.parquet                          a deletion vector
        staged/<segment id>-<field id>-<token>.arrow                          a backfill's outputs so far
        segments/<segment id>-<token>/scalars.parquet
                                      vector-<field id>.arrow
                                      text-<field id>-<number>.arrow
                                      index-<index id>-<token>.<type>

Each key contains its writer's token, so two writers of the same thing never collide, and the one that commits refers to
its own file. For a collection's files the token also embeds a fencing token: `o<term>_…` for the channel's owner in
that term, or `l<term>_…` for the coordinator of that term and the tasks that it dispatches. Numbers that must sort are
zero-padded. WAL slots have no token, because racing for the key is their fencing protocol.
"""

from __future__ import annotations

import hashlib
import re
from enum import StrEnum
from typing import Final, NamedTuple

from elanus.base.errors import check
from elanus.model.channel import Position
from elanus.objects.store import is_foreign_key, is_key

CLUSTER: Final = "cluster"
TRANSFER: Final = "transfer"
SECURED: Final = "secured"
"""Exists once the store has been served with access control."""
CATALOG_PREFIX: Final = "catalog/"
COLLECTIONS_PREFIX: Final = "collection/"
FILE_RESOURCES_PREFIX: Final = "file-resource/"
LOG_PREFIX: Final = "wal/"
METADATA_CHANNEL: Final = "metadata"
METADATA_CHECKPOINTS_PREFIX: Final = f"{LOG_PREFIX}{METADATA_CHANNEL}/checkpoints/"
SERVER_CLAIMS_PREFIX: Final = f"{LOG_PREFIX}{METADATA_CHANNEL}/claims/"
SPILL_PREFIX: Final = "spill/"

_WORD: Final = re.compile(r"[A-Za-z0-9_-]+")
_TOKEN: Final = re.compile(r"[A-Za-z0-9_]+")
_TOKEN_IN_NAME: Final = re.compile(r"-([A-Za-z0-9_]+)(?:\.[a-z0-9_]+)?$")
_MANIFEST: Final = re.compile(r"collection/(\d+)/([^/]+)/manifests/(\d+)-([A-Za-z0-9_]+)\.manifest")
_SHARD_FILE: Final = re.compile(r"collection/\d+/[^/]+/(?:segments|deletes|staged|manifests)/")
_SLOT: Final = re.compile(r"wal/[^/]+/(\d+)/(\d+)")
_MERGED_SLOTS: Final = re.compile(r"wal/[^/]+/(\d+)/merged/(\d+)-(\d+)")
_LOG_TERM: Final = re.compile(r"wal/[^/]+/(\d+)/")
_WRITER: Final = re.compile(r"([ol])(\d+)_[A-Za-z0-9]+")
_SPILL: Final = re.compile(r"spill/(\d+)-[A-Za-z0-9_]+\.result")
_SNAPSHOT: Final = re.compile(r"catalog/(\d+)-([A-Za-z0-9_]+)\.snapshot")


_OWN: Final = frozenset((CLUSTER, TRANSFER, SECURED, "probe", "catalog", "collection", "wal", "spill", "file-resource"))
"""Top-level key components that are reserved for Elanus."""
_EXPORTED: Final = re.compile(r"/collection/\d+/[^/]+/(?:segments|deletes|staged|manifests)/")
"""A file of a backup, an exported snapshot or another store. Importing it would show its rows without a grant."""


class ManifestName(NamedTuple):
    """The parsed key of a manifest."""

    collection_id: int
    vchannel: str
    version: int
    token: str


class SnapshotName(NamedTuple):
    """The parsed key of a catalog checkpoint."""

    intent_id: int
    token: str


class Committer(StrEnum):
    """The role that may commit a file, as encoded in its key."""

    OWNER = "o"
    COORDINATOR = "l"


class FencingToken(NamedTuple):
    """A fencing token: the term of the channel owner or coordinator under which a file may be committed."""

    committer: Committer
    number: int

    def token(self, unique: str) -> str:
        """Return a writer token that embeds this fencing token. `unique` is a random string."""
        return _token(f"{self.committer}{self.number}_{unique}")


def owner_of_term(term: int) -> FencingToken:
    """Return the fencing token of a channel's owner."""
    return FencingToken(Committer.OWNER, term)


def coordinator_of_term(term: int) -> FencingToken:
    """Return the fencing token of a coordinator."""
    return FencingToken(Committer.COORDINATOR, term)


def imported(name: str) -> str | None:
    """Return the key for the name of a user's import file, or None if the name is reserved or malformed."""
    key = name.lstrip("/")
    return (
        key
        if (is_key(key) or is_foreign_key(key)) and key.partition("/")[0] not in _OWN and not _EXPORTED.search(key)
        else None
    )


def is_copied_file(path: str) -> bool:
    """Return whether a path anywhere is that of a shard's file, as in a backup or in another store."""
    return _EXPORTED.search(path) is not None


def file_resource(name: str) -> str:
    """Return the key under which a file resource is registered. It has no token: the first writer takes the name."""
    return f"{FILE_RESOURCES_PREFIX}{hashlib.sha256(name.encode()).hexdigest()[:32]}.json"


def probe(token: str) -> str:
    """Return a key for the startup check of conditional puts."""
    return f"probe/{_token(token)}"


def collection_prefix(collection_id: int) -> str:
    """Return the key prefix of all objects of a collection."""
    return f"{COLLECTIONS_PREFIX}{collection_id}/"


def shard_prefix(collection_id: int, vchannel: str) -> str:
    """Return the key prefix of all objects of a shard."""
    return f"{collection_prefix(collection_id)}{_word(vchannel)}/"


def shard_of(key: str) -> str | None:
    """Return the vchannel that an object belongs to, or None."""
    parts = key.split("/")
    return parts[2] if key.startswith(COLLECTIONS_PREFIX) and len(parts) > 3 else None


def is_shard_file(key: str) -> bool:
    """Return whether Elanus may have written this key for a shard, unlike a file that a user put beside its own."""
    return _SHARD_FILE.match(key) is not None


def collection_of(key: str) -> int:
    """Return the id of the collection that an object belongs to, or 0."""
    parts = key.split("/")
    return int(parts[1]) if key.startswith(COLLECTIONS_PREFIX) and len(parts) > 2 and parts[1].isdecimal() else 0


def backup_point(moment_id: int, token: str) -> str:
    """Return the key of the manifest of a pinned backup point."""
    return f"{COLLECTIONS_PREFIX}{moment_id}-{_token(token)}.moment"


def restoration(restore_id: int, token: str) -> str:
    """Return the key of a running restore's plan."""
    return f"{COLLECTIONS_PREFIX}{restore_id}-{_token(token)}.restore"


def segment_directory(collection_id: int, vchannel: str, segment_id: int, token: str) -> str:
    """Return the directory of a segment's files, without a trailing '/'."""
    return f"{shard_prefix(collection_id, vchannel)}segments/{segment_id}-{_token(token)}"


def directory_of(key: str) -> str:
    """Return an object's directory. For any file of a segment this is its `segment_directory`."""
    return key.rpartition("/")[0]


def scalars(directory: str) -> str:
    """Return the key of the Parquet file of all non-vector columns."""
    return f"{directory}/scalars.parquet"


def vector(directory: str, field_id: int) -> str:
    """Return the key of a vector column's Arrow IPC file."""
    return f"{directory}/vector-{field_id}.arrow"


def texts(directory: str, field_id: int, number: int) -> str:
    """Return the key of a TEXT field's Arrow IPC file. `number` is its index among the field's files."""
    return f"{directory}/text-{field_id}-{number}.arrow"


def index(directory: str, index_id: int, token: str, resolved_type: str) -> str:
    """Return the key of a segment's index file. `token` is the builder's."""
    return f"{directory}/index-{index_id}-{_token(token)}.{_word(resolved_type).lower().replace('-', '_')}"


def deletes(collection_id: int, vchannel: str, through: Position, token: str) -> str:
    """Return the key of the Parquet file of a shard's deletes up to a position."""
    term, sequence, offset = through
    return f"{shard_prefix(collection_id, vchannel)}deletes/{term:08d}-{sequence:012d}-{offset}-{_token(token)}.parquet"


def deletion_vector(collection_id: int, vchannel: str, segment_id: int, token: str) -> str:
    """Return the key of a segment's deletion vector."""
    return f"{shard_prefix(collection_id, vchannel)}deletes/segment-{segment_id}-{_token(token)}.parquet"


def staged_outputs(collection_id: int, vchannel: str, segment_id: int, field_id: int, token: str) -> str:
    """Return the key of the function outputs that one backfill task computed."""
    return f"{shard_prefix(collection_id, vchannel)}staged/{segment_id}-{field_id}-{_token(token)}.arrow"


def manifest(collection_id: int, vchannel: str, version: int, token: str) -> str:
    """Return the key of a manifest version, committed or not."""
    return f"{shard_prefix(collection_id, vchannel)}manifests/{version:012d}-{_token(token)}.manifest"


def parse_manifest(key: str) -> ManifestName | None:
    """Parse a manifest's key. Return None for any other key."""
    match = _MANIFEST.fullmatch(key)
    return ManifestName(int(match[1]), match[2], int(match[3]), match[4]) if match else None


def catalog_snapshot(intent_id: int, token: str) -> str:
    """Return the key of the catalog checkpoint taken after a DDL operation."""
    return f"{CATALOG_PREFIX}{intent_id:020d}-{_token(token)}.snapshot"


def parse_catalog_snapshot(key: str) -> SnapshotName | None:
    """Parse a catalog checkpoint's key. Return None for any other key."""
    match = _SNAPSHOT.fullmatch(key)
    return SnapshotName(int(match[1]), match[2]) if match else None


def spill(expires_ms: int, token: str) -> str:
    """Return the key of a spilled result or multipart upload that expires at `expires_ms` (Unix time)."""
    return f"{SPILL_PREFIX}{expires_ms:016d}-{_token(token)}.result"


def parse_spill(key: str) -> int:
    """Return the expiry time, in Unix milliseconds, of a spilled object."""
    match = _SPILL.fullmatch(key)
    check(match is not None, f"{key!r} is not the key of a spilled result")
    assert match is not None
    return int(match[1])


def log_prefix(pchannel: str, term: int | None = None) -> str:
    """Return the key prefix of a pchannel's WAL, or of one of its terms."""
    return f"{LOG_PREFIX}{_word(pchannel)}/" + ("" if term is None else f"{term:08d}/")


def log_slot(pchannel: str, term: int, sequence: int) -> str:
    """Return the key of a slot of the object-store WAL."""
    return f"{log_prefix(pchannel, term)}{sequence:012d}"


def parse_log_slot(key: str) -> tuple[int, int] | None:
    """Return (term, sequence) of a slot's key, or None for any other key."""
    match = _SLOT.fullmatch(key)
    return (int(match[1]), int(match[2])) if match else None


def log_merged(pchannel: str, term: int, start: int, end: int) -> str:
    """Return the key of the object that holds the small slots with `start` <= sequence < `end`."""
    return f"{log_prefix(pchannel, term)}merged/{start:012d}-{end:012d}"


def parse_log_merged(key: str) -> tuple[int, int, int] | None:
    """Return (term, start, end) of a merged object's key, or None for any other key."""
    match = _MERGED_SLOTS.fullmatch(key)
    return (int(match[1]), int(match[2]), int(match[3])) if match else None


def parse_log_term(key: str) -> int:
    """Return the term of a WAL slot, merged object or head, or 0 for any other key."""
    match = _LOG_TERM.match(key)
    return int(match[1]) if match else 0


def log_head(pchannel: str, term: int) -> str:
    """Return the key of the permanent marker that a term was opened."""
    return f"{log_prefix(pchannel, term)}head"


def log_truncated(pchannel: str, term: int, sequence: int) -> str:
    """Return the key of the marker that slots before this one may be deleted."""
    return f"{log_truncated_prefix(pchannel)}{term:08d}-{sequence:012d}"


def log_truncated_prefix(pchannel: str) -> str:
    """Return the key prefix of a pchannel's truncation markers."""
    return f"{log_prefix(pchannel)}truncated/"


def parse_log_truncated(key: str) -> tuple[int, int]:
    """Return (term, sequence) of a truncation marker."""
    term, _, sequence = key.rpartition("/")[2].partition("-")
    return int(term), int(sequence)


def broker_truncation(pchannel: str, position: Position, owner_term: int, token: str) -> str:
    """Return the key of the record that a WAL on a broker is needed from `position` on. Later ones sort higher."""
    name = f"{position.term:08d}-{position.sequence:012d}-{owner_term:08d}-{_token(token)}"
    return broker_truncation_prefix(pchannel) + name


def broker_truncation_prefix(pchannel: str) -> str:
    """Return the key prefix of the truncation records of a pchannel on a broker."""
    return f"{LOG_PREFIX}truncations/{_word(pchannel)}/"


def server_claim(term: int) -> str:
    """Return the key whose writer owns a standalone store in a bucket for this term."""
    return f"{SERVER_CLAIMS_PREFIX}{term:08d}"


def parse_server_claim(key: str) -> int:
    """Return the term of a claim."""
    return int(key.removeprefix(SERVER_CLAIMS_PREFIX))


def metadata_checkpoint(revision: int) -> str:
    """Return the key of a checkpoint of the metadata journal."""
    return f"{METADATA_CHECKPOINTS_PREFIX}{revision:020d}"


def token_of(key: str) -> str | None:
    """Return the writer token in a key, if any. GC uses it to tell whether the writer may still be active."""
    directory, _, name = key.rpartition("/")
    match = _TOKEN_IN_NAME.search(name if name.startswith("index-") or "/segments/" not in key else directory)
    return match[1] if match and not key.startswith(LOG_PREFIX) else None


def is_collection_file(key: str) -> bool:
    """Return whether the key is that of a shard's file with a writer's token, and so can have only one content."""
    return shard_of(key) is not None and token_of(key) is not None


def fencing_token_of(token: str) -> FencingToken | None:
    """Return the fencing token embedded in a writer token, if any."""
    match = _WRITER.fullmatch(token)
    return FencingToken(Committer(match[1]), int(match[2])) if match else None


def _word(text: str) -> str:
    check(_WORD.fullmatch(text) is not None, f"{text!r} cannot be part of an object's name")
    return text


def _token(text: str) -> str:
    check(_TOKEN.fullmatch(text) is not None, f"{text!r} cannot be a writer's token")
    return text
