"""Settings: one frozen tree, read once at startup and passed down from the composition root.

There are four sources, each overriding the previous: the defaults below, a TOML file (`--config`, with one table per
section), environment variables (`ELANUS_<SECTION>_<NAME>`), and command-line flags. An invalid name or value in any of
them aborts startup with a `SettingsError` that names the setting, its source and the valid values.

Each setting's annotation holds its description and bounds, from which `elanus settings`, its manual page and the
error messages are generated.
"""

from __future__ import annotations

import difflib
import inspect
import re
import tomllib
from collections.abc import Iterable, Mapping
from functools import cache
from itertools import groupby
from pathlib import Path
from typing import Annotated, Any, Final, Literal, get_type_hints

import msgspec
from msgspec import Meta

from elanus.app.config.client_variables import TLS_VARIABLES, TOKEN_VARIABLE
from elanus.app.config.indexes import IndexSettings
from elanus.app.config.local_paths import is_bucket_url, local_path_fault
from elanus.app.config.memory import LIMIT_BYTES_MIN, MemorySettings
from elanus.app.config.models import ModelSettings
from elanus.app.config.monitoring import MonitoringSettings
from elanus.app.config.quotas import QuotaSettings
from elanus.app.config.sections import Section
from elanus.base.errors import Action, ElanusError
from elanus.base.limits import GIB, INTERNAL_MESSAGE_BYTES_MAX, KIB, MIB, OPEN_SHARDS_MAX
from elanus.base.platform import SYSTEM
from elanus.model.erasure import DEADLINE_S

ENVIRONMENT_PREFIX = "ELANUS_"
ROOT_PASSWORD_VARIABLE = "ELANUS_ROOT_PASSWORD"

# Variables that are not settings: the embedded servers' socket directory, the config file, and a password and a token,
# which must never be displayed.
SYNONYMS = {
    "wal.": "log.",
    "cluster.retry_timeout_s": "cluster.patience_s",
    "storage.export_locations": "storage.places",
    "server.tls_ca": "server.tls_authority",
    "cluster.tls_ca": "cluster.tls_authority",
}
"""Maps the further names of settings, and of a whole section, to their released names."""
RESERVED_VARIABLES = frozenset(
    {"ELANUS_RUNTIME_DIR", "ELANUS_CONFIG", ROOT_PASSWORD_VARIABLE, TOKEN_VARIABLE, *TLS_VARIABLES.values()}
)

# The variables that Kubernetes sets for each Service whose name starts with "elanus". The value distinguishes
# ELANUS_SERVER_PORT=tcp://10.0.0.1:19530, from a Service "elanus-server", from the setting.
_SERVICE_LINK = re.compile(
    r"\w+_(SERVICE_HOST=.*|SERVICE_PORT(_\w+)?=\d+|PORT=(tcp|udp|sctp)://.*"
    r"|PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?=.*)"
)

# The OS limit is 107 bytes; the rest is reserved for suffixes.
UNIX_PATH_BYTES_MAX = 100

# Time from a lease's expiry until other nodes have taken over its holder's work.
TAKE_OVER_S = 3.0

ClaimValue = str | int | bool
RoleTable = dict[str, str | list[str]]
RequiredClaims = dict[str, ClaimValue | list[ClaimValue]]
Port = Annotated[int, Meta(ge=0, le=65535)]


class SettingsError(ElanusError):
    """A setting is unknown, of the wrong type or out of bounds. Nothing was started."""

    code = 1100
    action = Action.FIX_REQUEST


class ServerSettings(Section, frozen=True, kw_only=True):
    """The server's listeners, TLS and shutdown."""

    host: Annotated[
        str,
        Meta(
            description="Address to listen on. Any address other than loopback needs `access.enabled`, as true or "
            "false, or `server.tls_authority`."
        ),
    ] = "127.0.0.1"
    port: Annotated[Port, Meta(description="Port for Milvus clients. 0 picks a free one.")] = 19530
    processes: Annotated[
        int,
        Meta(
            ge=0,
            le=256,
            description="Processes that serve clients on one port, for `elanus serve` or a cluster's proxy. 0: one "
            "per two cores, at most eight, with four or more cores; otherwise one.",
        ),
    ] = 0
    unix_path: Annotated[
        str,
        Meta(description="Unix socket to listen on instead of host and port, at most 100 bytes. Empty: none."),
    ] = ""
    metrics_port: Annotated[
        int,
        Meta(
            ge=-1, le=65535, description="Port for /healthz, /livez and /metrics. 0 picks a free one, -1 disables it."
        ),
    ] = 9091
    connection_age_s_max: Annotated[
        float,
        Meta(
            ge=0.0,
            le=86400.0,
            description="Approximate age, in seconds, at which a client connection is closed gracefully, so that a "
            "TCP load balancer can rebalance. 0: no limit.",
        ),
    ] = 0.0
    transport: Annotated[
        Literal["http", "grpc"],
        Meta(
            description="What the client port serves. `http`: everything. `grpc`: only Milvus's gRPC API, without "
            "REST, the console, backups and the direct protocol."
        ),
    ] = "http"
    console: Annotated[
        bool,
        Meta(description="Whether to serve the web console at /ui, and its routes that import, export and map data."),
    ] = True
    web_origins: Annotated[
        str,
        Meta(
            description="Comma-separated web origins (https://app.example.org) that may use the REST API, and host "
            "names under which a reverse proxy on this machine is reached, or a browser reaches a server without "
            "TLS. Host names are not needed with access control, once root has its own password. *: all "
            "origins. Empty: only the server's own.",
        ),
    ] = ""
    tls_certificate: Annotated[
        str,
        Meta(
            description="PEM file with the server certificate and its intermediates. If set, the port accepts only "
            "TLS. Reloaded when it changes. Empty: no encryption."
        ),
    ] = ""
    tls_key: Annotated[str, Meta(description="PEM file with the certificate's private key, without a password.")] = ""
    tls_authority: Annotated[
        str,
        Meta(
            description="PEM file with the certificate authority (CA) for client certificates (mutual TLS); clients "
            "without one are rejected. Empty: client certificates are not required."
        ),
    ] = ""
    drain_s: Annotated[
        float,
        Meta(
            ge=0.0,
            le=600.0,
            description="How long the server still accepts calls after SIGTERM while /healthz returns 503, in seconds, "
            "so that load balancers remove it before its port closes.",
        ),
    ] = 0.0
    stop_grace_s: Annotated[
        float,
        Meta(ge=0.0, le=600.0, description="How long SIGTERM waits for in-flight calls, in seconds."),
    ] = 5.0


class AccessSettings(Section, frozen=True, kw_only=True):
    """Authentication and role-based access control (RBAC). See docs/guides/security.md."""

    enabled: Annotated[
        bool,
        Meta(description="Whether clients must give a password and are limited to their granted privileges."),
    ] = False
    may_be_off: Annotated[
        bool,
        Meta(
            description="Whether a server may run without access control beyond loopback, or on a store that has been "
            "served with it. Setting `access.enabled` to false explicitly, as `--access false` does, implies this."
        ),
    ] = False
    root_password_file: Annotated[
        str,
        Meta(
            description="File whose first line is root's first password; ELANUS_ROOT_PASSWORD may hold it instead. The "
            "first start with access control needs one of them. Neither changes a password that root has been given."
        ),
    ] = ""
    reset_root_password: Annotated[
        bool,
        Meta(
            description="Whether root gets that password at startup in an existing store too. Use it for one start, "
            "when root's password is lost."
        ),
    ] = False
    keep_stale_policy: Annotated[
        bool,
        Meta(
            description="Whether a cluster's proxy goes on with its last policy while it cannot reach the coordinator "
            "or etcd is down, instead of rejecting all calls after 25 seconds. It may then honour a revoked privilege."
        ),
    ] = False
    oidc_issuer: Annotated[
        str, Meta(description="URL of an OpenID Connect provider whose tokens are accepted. Empty: none.")
    ] = ""
    oidc_audience: Annotated[str, Meta(description="The audience (`aud`) that an OIDC token must name.")] = ""
    oidc_keys_file: Annotated[
        str, Meta(description="File with the issuer's JSON Web Key Set. Empty: fetch it from the issuer.")
    ] = ""
    oidc_user_claim: Annotated[str, Meta(description="The claim that names the user.")] = "sub"
    oidc_roles_claim: Annotated[
        str, Meta(description="The claim that lists the user's groups or roles. Dots separate nested claims.")
    ] = "roles"
    oidc_split_roles: Annotated[
        bool,
        Meta(
            description="Whether a string in that claim is a list of words, as `scope` and `scp` always are. Leave it "
            "off if a group's name can contain a space."
        ),
    ] = False
    oidc_roles: Annotated[
        str | RoleTable,
        Meta(
            description="Maps that claim's values to roles, such as `analysts=reader,ops=admin`, or as a table. A "
            "token that matches no entry is refused; the value `*` matches every token."
        ),
    ] = ""
    oidc_required_claims: Annotated[
        str | RequiredClaims,
        Meta(description="Claims that a token must have with exactly these values, such as `hd=acme.com`, or a table."),
    ] = ""
    oidc_principal_claim: Annotated[
        str, Meta(description="The claim that fixes the principal of row policies. Empty: as for other users.")
    ] = ""


class AuditSettings(Section, frozen=True, kw_only=True):
    """The audit log, which is on with access control or a file. See docs/guides/audit.md."""

    file: Annotated[
        str,
        Meta(
            description="File to which audit events are appended as JSON lines, or `-` for standard output. Empty: "
            "the server's log."
        ),
    ] = ""
    classes: Annotated[str, Meta(description="The classes of events to log. `write` and `read` can be added.")] = (
        "login,denied,access,ddl,admin"
    )


class StorageSettings(Section, frozen=True, kw_only=True):
    """The data directory and snapshot locations."""

    data: Annotated[
        str,
        Meta(min_length=1, description="Data directory, or s3://BUCKET/PREFIX, az://… or gs://…; created if missing."),
    ] = "./elanus-data"
    read_only: Annotated[
        bool, Meta(description="Serve the data directory without changing it, and refuse writes. Not for clusters.")
    ] = False
    free_bytes_min: Annotated[
        int,
        Meta(ge=0, description="Writes get a retriable error while the disk has fewer free bytes than this."),
    ] = 64 * MIB
    scrub_interval_s: Annotated[
        float,
        Meta(ge=0, description="Pause between two background verifications of all loaded files. 0 turns them off."),
    ] = 3600.0
    scrub_bytes_per_s: Annotated[int, Meta(ge=1, description="Read rate of the background verification.")] = 8 * MIB
    places: Annotated[
        str,
        Meta(
            description="Comma-separated URLs (s3://BUCKET/PREFIX, az://…, gs://…, file:///DIRECTORY) outside the "
            "store to which clients may export snapshots and from which they may restore them, including "
            "paths below them. Empty: only directories within the store. See docs/guides/backup.md."
        ),
    ] = ""
    import_sources: Annotated[
        str,
        Meta(
            description="Comma-separated URLs (s3://BUCKET/PREFIX, az://…, gs://…) and directories outside the store "
            "below which bulk imports may read, with the server's credentials. An S3 source may end in "
            "?region=REGION&endpoint=URL. Coordinators and data nodes need it."
        ),
    ] = ""


class LogSettings(Section, frozen=True, kw_only=True):
    """The write-ahead log."""

    pchannel_count: Annotated[
        int,
        Meta(
            ge=0,
            le=256,
            description="Number of physical channels (pchannels), and so of streaming nodes that can take writes. It "
            "can be raised but not lowered. 0: the store's number; a new store gets 4, or 16 in a cluster.",
        ),
    ] = 0
    file_bytes_max: Annotated[
        int,
        Meta(ge=64 * KIB, le=4 * GIB, description="Size at which a new WAL file is started."),
    ] = 64 * MIB
    bytes_max: Annotated[
        int,
        Meta(ge=64 * KIB, description="A shard that pins more than this of its channel's WAL is flushed."),
    ] = 1 * GIB
    obsolete_bytes_max: Annotated[
        int,
        Meta(
            ge=64 * KIB,
            description="A shard is flushed when the WAL that it pins exceeds its channel's growing data by this much.",
        ),
    ] = 64 * MIB
    age_s_max: Annotated[
        float,
        Meta(ge=1.0, description="A shard that has pinned the WAL for this many seconds is flushed, even if busy."),
    ] = 3600.0
    append_interval_s: Annotated[
        float,
        Meta(
            ge=0.0,
            le=1.0,
            description="Least time between two appends of small writes to a channel, in seconds. Trades their latency "
            "for fewer PUTs to a bucket. A WAL in local files ignores it. See docs/guides/wal.md.",
        ),
    ] = 0.0
    eager_shards_max: Annotated[
        int,
        Meta(
            ge=0,
            description="A channel with more shards than this opens before they are recovered from the WAL. They are "
            "recovered in the background, and at once when a request needs them.",
        ),
    ] = 32
    skip_records: Annotated[
        str,
        Meta(
            description="Comma-separated writes in the WAL that are given up, because applying them quarantines their "
            "shard. The quarantine's message names them. See docs/guides/recovery.md."
        ),
    ] = ""


class SegmentSettings(Section, frozen=True, kw_only=True):
    """Growing segments, flushing and segment sizes."""

    flush_bytes_max: Annotated[
        int,
        Meta(ge=64 * KIB, le=16 * GIB, description="A growing segment of this size is flushed."),
    ] = 128 * MIB
    flush_idle_s: Annotated[
        float,
        Meta(ge=0.1, le=86400.0, description="A growing segment is flushed after this many seconds without writes."),
    ] = 600.0
    segment_bytes_max: Annotated[
        int,
        Meta(ge=64 * KIB, le=64 * GIB, description="Maximum size of a merged segment. A join combines four such."),
    ] = 1 * GIB
    loaded_bytes_max: Annotated[
        int,
        Meta(
            ge=0,
            description="A load is rejected if a query node's segments and their indexes would need more memory than "
            "this. 0: no limit, since memory-mapped pages can be reclaimed.",
        ),
    ] = 0
    growing_bytes_max: Annotated[
        int,
        Meta(ge=1 * MIB, description="Writes get a retriable error while growing data exceeds this size."),
    ] = 2 * GIB
    open_shards_max: Annotated[
        int,
        Meta(
            ge=1,
            description="Above this many open shards for each streaming node, the least recently used collections "
            "become dormant: they stay loaded, and their next request opens them. See docs/guides/sizing.md.",
        ),
    ] = OPEN_SHARDS_MAX


class CompactionSettings(Section, frozen=True, kw_only=True):
    """Background compaction, which merges small segments and applies deletes."""

    enabled: Annotated[bool, Meta(description="Whether compaction runs automatically.")] = True
    joins: Annotated[
        bool | None,
        Meta(
            description="Whether four full segments of a searched collection are joined into one. Unset: only if "
            "`segment.segment_bytes_max` has its default."
        ),
    ] = None
    segment_count_min: Annotated[
        int,
        Meta(ge=2, le=1024, description="Number of small segments in a partition that triggers a merge."),
    ] = 4
    deleted_ratio_min: Annotated[
        float,
        Meta(gt=0.0, le=1.0, description="A segment with this share of deleted rows is rewritten without them."),
    ] = 0.2
    retention_ms: Annotated[
        int,
        Meta(
            ge=0,
            description="How long deleted rows stay visible to reads at an earlier timestamp, in milliseconds.",
        ),
    ] = 300_000


class ErasureSettings(Section, frozen=True, kw_only=True):
    """The removal of deleted, replaced, expired and dropped rows from all files."""

    deadline_s: Annotated[
        float,
        Meta(
            ge=1,
            le=10**10,
            description="Seconds after a row's retention period by which its bytes have left segments, indexes, "
            "caches and the WAL. It holds even if compaction is off.",
        ),
    ] = DEADLINE_S


class ComputeSettings(Section, frozen=True, kw_only=True):
    """Search threads."""

    serving_threads: Annotated[
        int,
        Meta(ge=0, le=1024, description="Number of search threads; 0 means one per core."),
    ] = 0


class LoggingSettings(Section, frozen=True, kw_only=True):
    """Logging to standard error, one line per event."""

    level: Annotated[
        Literal["debug", "info", "warning", "error"],
        Meta(description="Lowest severity that is logged."),
    ] = "warning"
    format: Annotated[
        Literal["text", "json"],
        Meta(description="text: readable `key=value` pairs. json: one JSON object per line."),
    ] = "text"


class ClusterSettings(Section, frozen=True, kw_only=True):
    """Cluster mode, with one process per role: the shared stores and the network between nodes."""

    meta: Annotated[
        str,
        Meta(description="The shared metadata store: etcd://HOST:PORT[,HOST:PORT]/PREFIX, or etcds:// for TLS."),
    ] = ""
    meta_history_s: Annotated[
        float,
        Meta(
            ge=0.0,
            le=86400.0,
            description="Seconds of history that etcd retains. The active coordinator compacts older revisions, which "
            "affects all users of this etcd. 0: never compact, for an etcd that is compacted externally.",
        ),
    ] = 300.0
    meta_quota_bytes: Annotated[
        int,
        Meta(
            ge=MIB,
            description="etcd's storage quota (its `--quota-backend-bytes`), used for the warning in `elanus status`. "
            "etcd 3.6 and later reports its own.",
        ),
    ] = 2 * GIB
    store: Annotated[
        str,
        Meta(
            description="The shared object store: s3://BUCKET/PREFIX, az://CONTAINER/PREFIX, gs://BUCKET/PREFIX, or "
            "file:///DIRECTORY for processes on one machine."
        ),
    ] = ""
    wal: Annotated[
        str,
        Meta(
            description="The write-ahead log: store:// keeps it in the object store, and "
            "kafka://HOST:PORT[,HOST:PORT…]/PREFIX or pulsar://HOST:PORT/TENANT/NAMESPACE/PREFIX in "
            "topics."
        ),
    ] = "store://"
    cache: Annotated[
        str,
        Meta(
            description="Cache directory, the only one that a process writes to; nothing is lost if it is deleted. "
            "Empty: a query node and a server on a bucket use the user's cache directory, and a data node has no cache."
        ),
    ] = ""
    cache_bytes_max: Annotated[
        int,
        Meta(
            ge=MIB,
            description="Size limit of a process's disk cache of remote objects; the least used are evicted. A query "
            "node without `cluster.cache` raises it to its memory budget.",
        ),
    ] = 16 * GIB
    host: Annotated[str, Meta(description="Address on which a process listens for other nodes.")] = "127.0.0.1"
    port: Annotated[Port, Meta(description="Port for other nodes; 0 picks a free one.")] = 0
    network_is_private: Annotated[
        bool,
        Meta(
            description="Whether only the cluster's processes and its operators can reach that port, which bypasses "
            "access control. With this, it may listen beyond loopback without `cluster.tls_certificate`."
        ),
    ] = False
    advertise: Annotated[
        str,
        Meta(description="Host name at which other nodes reach this process. Empty: `cluster.host`."),
    ] = ""
    unix_path: Annotated[
        str,
        Meta(
            description="Unix socket to listen on instead of `cluster.host` and `cluster.port`, for processes on one "
            "machine: an absolute path without #, at most 100 bytes. Empty: none."
        ),
    ] = ""
    labels: Annotated[
        str,
        Meta(
            pattern=r"^([^=,]+=[^=,]*(,[^=,]+=[^=,]*)*)?$",
            description="The process's labels: KEY=VALUE[,KEY=VALUE]. Resource groups select query nodes by them. "
            "Replicas spread over the values of `zone`, and reads prefer their own.",
        ),
    ] = ""
    lease_s: Annotated[
        float,
        Meta(
            ge=0.5, le=600.0, description="Lease duration, in seconds: a node that is silent for this long is replaced."
        ),
    ] = 15.0
    patience_s: Annotated[
        float,
        Meta(
            ge=0.0,
            le=3600.0,
            description="How long a proxy retries a call during a shard or coordinator failover, in seconds. Must "
            "exceed the lease plus the takeover time. 0: the lease plus ten seconds.",
        ),
    ] = 0.0
    handover_s_max: Annotated[
        float,
        Meta(
            ge=0.0,
            le=86400.0,
            description="How long a streaming or query node may stay beyond `server.stop_grace_s` after SIGTERM, in "
            "seconds. It stays only while other nodes are loading its channels or segments.",
        ),
    ] = 1800.0
    rollback_window_s: Annotated[
        float,
        Meta(
            ge=0.0,
            description="How long after the last process of the previous release has left the cluster starts to use "
            "new formats, in seconds. Until then, a rolling upgrade can be rolled back.",
        ),
    ] = 3600.0
    start_wait_s: Annotated[
        float,
        Meta(
            ge=0.0,
            le=86400.0,
            description="How long a starting process retries etcd, the object store and the coordinator before it "
            "exits, in seconds. 0: one attempt.",
        ),
    ] = 300.0
    reply_bytes_max: Annotated[
        int,
        Meta(
            ge=KIB,
            le=INTERNAL_MESSAGE_BYTES_MAX // 2,
            description="Results larger than this are passed between nodes through the object store (spilled).",
        ),
    ] = 64 * MIB
    spill_ttl_s: Annotated[
        float,
        Meta(ge=1.0, le=86400.0, description="How long a spilled result is retained for its reader, in seconds."),
    ] = 300.0
    tls_certificate: Annotated[
        str,
        Meta(description="PEM file with this node's certificate. Empty: traffic between nodes is not encrypted."),
    ] = ""
    tls_key: Annotated[str, Meta(description="PEM file with the certificate's private key.")] = ""
    tls_authority: Annotated[
        str, Meta(description="PEM file with the certificate authority (CA) that signed every node's certificate.")
    ] = ""
    tls_name: Annotated[
        str,
        Meta(
            description="Name to verify in every node's certificate. Empty: the host name at which the node is reached."
        ),
    ] = ""


class EmbeddedSettings(Section, frozen=True, kw_only=True):
    """The helper process behind `elanus.connect`."""

    idle_exit_s: Annotated[
        float,
        Meta(ge=0.0, le=86400.0, description="Seconds for which the helper waits for another client after its last."),
    ] = 10.0
    finish_jobs: Annotated[
        bool,
        Meta(description="Flush a long WAL and finish index builds and compactions before the helper exits."),
    ] = True
    loopback: Annotated[
        bool,
        Meta(description="Listen on a loopback port with a secret instead of a Unix socket, as always on Windows."),
    ] = False


class Settings(Section, frozen=True, kw_only=True):
    """The root of the settings tree."""

    server: ServerSettings = ServerSettings()
    access: AccessSettings = AccessSettings()
    audit: AuditSettings = AuditSettings()
    storage: StorageSettings = StorageSettings()
    memory: MemorySettings = MemorySettings()
    log: LogSettings = LogSettings()
    segment: SegmentSettings = SegmentSettings()
    compaction: CompactionSettings = CompactionSettings()
    erasure: ErasureSettings = ErasureSettings()
    index: IndexSettings = IndexSettings()
    compute: ComputeSettings = ComputeSettings()
    quotas: QuotaSettings = QuotaSettings()
    models: ModelSettings = ModelSettings()
    logging: LoggingSettings = LoggingSettings()
    monitoring: MonitoringSettings = MonitoringSettings()
    cluster: ClusterSettings = ClusterSettings()
    embedded: EmbeddedSettings = EmbeddedSettings()

    @property
    def joins_segments(self) -> bool:
        """Whether full segments are joined. An operator who has chosen a segment size has to ask for that."""
        if self.compaction.joins is None:
            return self.segment.segment_bytes_max == SegmentSettings().segment_bytes_max
        return self.compaction.joins


class Setting(msgspec.Struct, frozen=True):
    """The description of one setting."""

    name: str
    kind: str
    default: object
    bounds: str
    description: str

    @property
    def variable(self) -> str:
        """The environment variable that sets it."""
        return _variable_of(self.name)


@cache
def describe() -> tuple[Setting, ...]:
    """Describe every setting, in declaration order. Cached, because it is slow and called several times."""
    return tuple(
        _describe_field(f"{section.name}.{field.name}", field)
        for section in msgspec.structs.fields(Settings)
        for field in msgspec.structs.fields(section.default)
    )


def load(
    config: str | None = None,
    environment: Mapping[str, str] | None = None,
    flags: Mapping[str, str | int | float] | None = None,
) -> Settings:
    """Load the settings from all sources. `flags` are keyed by `section.name` and must not be None.

    Raises SettingsError for an unknown name, an invalid value or conflicting values.
    """
    tree: dict[str, dict[str, Any]] = {}
    origin: dict[str, str] = {}
    sources = (
        ("the file", _from_file(config) if config else {}),
        ("the environment", _from_environment(environment or {})),
        ("the command line", dict(flags or {})),
    )
    for where, values in sources:
        spellings: dict[str, str] = {}
        for spelling, value in values.items():
            name = _synonyms().get(spelling, spelling)
            if spellings.setdefault(name, spelling) != spelling:
                raise SettingsError(f"{where} has both {spellings[name]} and {spelling}, which are the same setting")
            section, _, leaf = name.partition(".")
            tree.setdefault(section, {})[leaf] = value
            origin[name] = f"{config}" if where == "the file" else where
    settings = _convert(tree, origin)
    if "access.enabled" in origin and not settings.access.enabled:
        settings = msgspec.structs.replace(settings, access=msgspec.structs.replace(settings.access, may_be_off=True))
    _check_relations(settings)
    return settings


def explain(name: str) -> str:
    """Describe the valid values of setting `name`: its type, bounds and default."""
    for setting in describe():
        if setting.name == _synonyms().get(name, name):
            bounds = f" {setting.bounds}" if setting.bounds else ""
            return f"{setting.kind}{bounds}, default {setting.default!r}"
    raise SettingsError(f"there is no setting {name!r}{_nearest(name)}")


_TUNING: Final = frozenset(
    (
        "storage.scrub_bytes_per_s",
        "log.file_bytes_max",
        "log.bytes_max",
        "log.obsolete_bytes_max",
        "log.eager_shards_max",
        "compaction.segment_count_min",
        "index.spared_cores",
        "index.interim_enabled",
        "index.segment_ratio",
        "compute.serving_threads",
        "quotas.memory_share_slow",
        "quotas.memory_share_max",
        "monitoring.recall_time_share",
        "cluster.patience_s",
        "cluster.reply_bytes_max",
        "cluster.spill_ttl_s",
    )
)
"""The settings that the reference lists apart, after all others."""


def markdown() -> str:
    """Return the text of docs/reference/settings.md."""
    lines = [
        "# Settings",
        "",
        "Generated by `elanus settings --markdown`. In rising priority, a setting comes from its default, "
        "the TOML file",
        "given by `--config` or `ELANUS_CONFIG` (a table per section), its environment variable, and the command line",
        "(`--set section.name=value`, or a dedicated flag for the common ones).",
        "The variable is `ELANUS_SECTION_NAME` in upper case: `ELANUS_SERVER_PORT` sets `server.port`.",
        "",
        "More variables are read: `ELANUS_CONFIG` names the TOML file, `ELANUS_RUNTIME_DIR` the private directory",
        "for the sockets of embedded helpers (default: `/tmp/elanus-<uid>`, or `%LOCALAPPDATA%\\elanus-runtime`),",
        "`ELANUS_ROOT_PASSWORD` may hold the first",
        "password of root ([access](#access)), and `ELANUS_TOKEN` the `USER:PASSWORD`, API key or OIDC token of",
        "commands that call a server, whose TLS options default to `ELANUS_TLS_*`.",
    ]
    usual = [setting for setting in describe() if setting.name not in _TUNING]
    for section, settings in groupby(usual, lambda setting: setting.name.partition(".")[0]):
        title = inspect.cleandoc(type(getattr(Settings(), section)).__doc__ or "")
        lines += _format_section(section, title, settings)
    tuning = (setting for setting in describe() if setting.name in _TUNING)
    lines += _format_section("Tuning", "Few servers need these. Change one only after you have measured.", tuning)
    return "\n".join(lines) + "\n"


def _format_section(heading: str, introduction: str, settings: Iterable[Setting]) -> list[str]:
    lines = ["", f"## {heading}", "", introduction, ""]
    lines += ["| setting | default | values | what it does |", "|---|---|---|---|"]
    for setting in settings:
        values = f"{setting.kind} {setting.bounds}".strip().replace("|", "\\|")
        also = "".join(f" or `{synonym}`" for synonym, name in _synonyms().items() if name == setting.name)
        lines.append(f"| `{setting.name}`{also} | `{setting.default!r}` | {values} | {setting.description} |")
    return lines


# --- sources --------------------------------------------------------------------------------------------------------


@cache
def _names() -> tuple[str, ...]:
    """Return the name of every setting, in a hundredth of the time of `describe`."""
    defaults = Settings()
    return tuple(
        f"{section}.{leaf}"
        for section in defaults.__struct_fields__
        for leaf in getattr(defaults, section).__struct_fields__
    )


@cache
def _synonyms() -> dict[str, str]:
    """Return `SYNONYMS` with each section expanded into its settings."""
    return {
        synonym + known.removeprefix(name): known
        for synonym, name in SYNONYMS.items()
        for known in _names()
        if known == name or (name.endswith(".") and known.startswith(name))
    }


def _variable_of(name: str) -> str:
    return ENVIRONMENT_PREFIX + name.upper().replace(".", "_")


def _from_file(path: str) -> dict[str, Any]:
    try:
        document = tomllib.loads(Path(path).read_text(encoding="utf-8"))
    except OSError as error:
        raise SettingsError(f"cannot read the settings file {path}: {error.strerror}") from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise SettingsError(f"the settings file {path} is not TOML: {error}") from error
    values: dict[str, Any] = {}
    for section, table in document.items():
        if not isinstance(table, dict):
            raise SettingsError(f"{path}: {section!r} is outside a table; put settings under [section]")
        for name, value in table.items():
            values[f"{section}.{name}"] = value
    return values


def _from_environment(environment: Mapping[str, str]) -> dict[str, str]:
    spellings = (*_names(), *_synonyms())
    names = {_variable_of(name): name for name in spellings}
    values: dict[str, str] = {}
    for variable in sorted(environment):
        if not variable.startswith(ENVIRONMENT_PREFIX) or variable in RESERVED_VARIABLES:
            continue
        if _SERVICE_LINK.fullmatch(f"{variable}={environment[variable]}"):
            continue
        if variable not in names:
            near = _nearest(variable.removeprefix(ENVIRONMENT_PREFIX).lower().replace("_", ".", 1))
            raise SettingsError(f"the environment variable {variable} names no setting{near}")
        values[names[variable]] = environment[variable]
    return values


def _convert(tree: dict[str, dict[str, Any]], origin: Mapping[str, str]) -> Settings:
    known = set(_names())
    for name in origin:
        if name not in known:
            raise SettingsError(f"there is no setting {name!r} (from {origin[name]}){_nearest(name)}")
    converted: dict[str, Any] = {}
    for section, values in tree.items():
        kind = type(getattr(Settings(), section))
        hints = get_type_hints(kind, include_extras=True)
        leaves = {leaf: _leaf(f"{section}.{leaf}", value, hints[leaf], origin) for leaf, value in values.items()}
        converted[section] = kind(**leaves)
    return Settings(**converted)


def _leaf(name: str, value: object, kind: Any, origin: Mapping[str, str]) -> object:
    try:
        # Strings from the environment and the command line are coerced to numbers and booleans; TOML is typed.
        return msgspec.convert(value, kind, strict=not isinstance(value, str))
    except msgspec.ValidationError as error:
        raise SettingsError(
            f"{name} = {value!r} (from {origin[name]}) is invalid: {error}; expected {explain(name)}"
        ) from error


def _check_relations(settings: Settings) -> None:
    if not is_bucket_url(settings.storage.data) and (fault := local_path_fault(settings.storage.data)):
        raise SettingsError(f"storage.data: {fault}; a bucket is s3://BUCKET/PREFIX, az://… or gs://…")
    if fault := local_path_fault(settings.cluster.cache):
        raise SettingsError(f"cluster.cache: {fault}")
    segment, server, cluster = settings.segment, settings.server, settings.cluster
    if segment.flush_bytes_max > segment.segment_bytes_max:
        raise SettingsError(
            f"segment.flush_bytes_max = {segment.flush_bytes_max} is above "
            f"segment.segment_bytes_max = {segment.segment_bytes_max}; it must be at most that"
        )
    if segment.flush_bytes_max > segment.growing_bytes_max:
        raise SettingsError(
            f"segment.flush_bytes_max = {segment.flush_bytes_max} is above "
            f"segment.growing_bytes_max = {segment.growing_bytes_max}; it must be at most that"
        )
    if (memory := settings.memory.configured_bytes()) is not None and memory < LIMIT_BYTES_MIN:
        raise SettingsError(f"memory.limit = {settings.memory.limit} is too small; give at least 200M")
    for name, path in (("server.unix_path", server.unix_path), ("cluster.unix_path", cluster.unix_path)):
        if path and not SYSTEM.has_unix_sockets:
            raise SettingsError(f"{name} is set, but this system has no Unix sockets: use a host and a port")
        if len(path.encode()) > UNIX_PATH_BYTES_MAX:
            raise SettingsError(f"{name} is longer than {UNIX_PATH_BYTES_MAX} bytes: {path}")
    if cluster.unix_path and (cluster.unix_path[0] != "/" or "#" in cluster.unix_path):
        raise SettingsError(f"cluster.unix_path = {cluster.unix_path} must begin with / and must not contain #")
    if bool(server.tls_certificate) != bool(server.tls_key):
        raise SettingsError("server.tls_certificate and server.tls_key go together")
    if server.tls_authority and not server.tls_certificate:
        raise SettingsError(
            "server.tls_authority needs server.tls_certificate: clients can present their certificates only over TLS"
        )
    tls = [cluster.tls_certificate, cluster.tls_key, cluster.tls_authority]
    if any(tls) and not all(tls):
        raise SettingsError("cluster.tls_certificate, cluster.tls_key and cluster.tls_authority go together")
    if cluster.patience_s and cluster.patience_s <= cluster.lease_s + TAKE_OVER_S:
        raise SettingsError(
            f"cluster.patience_s = {cluster.patience_s} ends before a crashed process is replaced; it must "
            f"be more than cluster.lease_s plus {TAKE_OVER_S:.0f} s, which is "
            f"{cluster.lease_s + TAKE_OVER_S}"
        )
    if server.port and server.port == server.metrics_port:
        raise SettingsError(f"server.port and server.metrics_port are both {server.port}; they must differ")
    try:
        settings.quotas.limits()
    except ValueError as error:
        raise SettingsError(f"a rate under quotas is invalid: {error}") from error


# --- description ----------------------------------------------------------------------------------------------------


def _describe_field(name: str, field: msgspec.structs.FieldInfo) -> Setting:
    info = msgspec.inspect.type_info(field.type)
    schema = msgspec.json.schema(field.type)
    if isinstance(info, msgspec.inspect.Metadata):
        schema |= info.extra_json_schema or {}
    if "enum" in schema:
        kind, bounds = "one of " + ", ".join(schema["enum"]), ""
    elif field.default is None:
        kind, bounds = "true or false", ""
    elif "anyOf" in schema:
        kind, bounds = "text or table", ""
    else:
        kind = {"integer": "integer", "number": "number", "string": "text", "boolean": "true or false"}[schema["type"]]
        bounds = _bounds(schema)
    return Setting(name=name, kind=kind, default=field.default, bounds=bounds, description=schema["description"])


def _bounds(schema: Mapping[str, Any]) -> str:
    low = schema.get("minimum", schema.get("exclusiveMinimum"))
    high = schema.get("maximum")
    if low is not None and high is not None:
        return f"from {low} to {high}"
    return f"at least {low}" if low is not None else ""


def _nearest(name: str) -> str:
    """Return a "did you mean" hint for an unknown setting name."""
    names = _names()
    leaves = [known for known in names if known.rpartition(".")[2] == name.rpartition(".")[2]]
    near = leaves or difflib.get_close_matches(name, names, n=1)
    return f"; did you mean {near[0]!r}?" if near else "; `elanus settings` lists them all"
