"""Settings: one frozen tree, read once at start, passed down from the composition root.

Four sources, each stronger than the one before: the defaults below, a TOML file (`--config`, tables named like the
sections), environment variables (`ELANUS_<SECTION>_<NAME>`), and command-line flags. A name or value that is wrong in
any of them stops the start with a `SettingsError` that says which setting, where it came from and what would be right.

Every setting carries its explanation and bounds in its annotation; `elanus settings`, `docs/settings.md` and the
refusals are made from these.
"""

from __future__ import annotations

import difflib
import inspect
import tomllib
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, get_type_hints

import msgspec
from msgspec import Meta

from elanus.app.config.indexes import IndexSettings
from elanus.app.config.memory import LIMIT_BYTES_MIN, MemorySettings
from elanus.app.config.models import ModelSettings
from elanus.app.config.quotas import QuotaSettings
from elanus.app.config.sections import Section
from elanus.base.errors import Action, ElanusError
from elanus.base.limits import GIB, INTERNAL_MESSAGE_BYTES_MAX, KIB, MIB

ENVIRONMENT_PREFIX = "ELANUS_"
ROOT_PASSWORD_VARIABLE = "ELANUS_ROOT_PASSWORD"
TOKEN_VARIABLE = "ELANUS_TOKEN"

# Variables that are not settings of the tree: where the sockets of embedded helpers live, the file to read, and a
# password and a token, which are shown nowhere.
RESERVED_VARIABLES = frozenset({"ELANUS_RUNTIME_DIR", "ELANUS_CONFIG", ROOT_PASSWORD_VARIABLE, TOKEN_VARIABLE})

# The system's own limit is 107 bytes; the rest is for what is put behind the name.
UNIX_PATH_BYTES_MAX = 100

# So long after a process's lease has ended, others have taken over what it held.
TAKE_OVER_S = 3.0

Port = Annotated[int, Meta(ge=0, le=65535)]


class SettingsError(ElanusError):
    """A setting that is unknown, of the wrong type or out of bounds. Nothing was started."""

    code = 1100
    action = Action.FIX_REQUEST


class ServerSettings(Section, frozen=True, kw_only=True):
    """Where the server listens, and how it stops."""

    host: Annotated[
        str,
        Meta(description="Address to listen on. Anything wider than loopback is open to whoever reaches it."),
    ] = "127.0.0.1"
    port: Annotated[Port, Meta(description="Port for every Milvus client. 0 takes a free one.")] = 19530
    processes: Annotated[
        int,
        Meta(
            ge=0,
            le=256,
            description="Processes that serve clients on one port, of `elanus serve` or of a cluster's proxy. 0: from "
            "four cores on one for every two, at most eight; else one.",
        ),
    ] = 0
    unix_path: Annotated[
        str,
        Meta(description="Unix socket to listen on instead of host and port, at most 100 bytes. Empty: none."),
    ] = ""
    metrics_port: Annotated[
        int,
        Meta(ge=-1, le=65535, description="Port for /healthz, /livez and /metrics. 0 takes a free one, -1 is off."),
    ] = 9091
    connection_age_s_max: Annotated[
        float,
        Meta(
            ge=0.0,
            le=86400.0,
            description="A client's connection of about this age, in seconds, is asked to end after its calls, so that "
            "load spreads anew behind a TCP balancer. 0: never.",
        ),
    ] = 0.0
    transport: Annotated[
        Literal["http", "grpc"],
        Meta(
            description="What serves the port: `http` speaks gRPC and REST; `grpc` is gRPC's own server, without REST."
        ),
    ] = "http"
    web_origins: Annotated[
        str,
        Meta(
            description="Web pages that may use the REST API, by origin (https://app.example.org), and names by which "
            "a proxy on this machine is reached; several with commas. *: all pages. Empty: only the server's own.",
        ),
    ] = ""
    tls_certificate: Annotated[
        str,
        Meta(
            description="PEM file of the certificate, with those between it and its authority, that clients are shown; "
            "the port then takes TLS alone. Read again when it changes. Empty: plain text."
        ),
    ] = ""
    tls_key: Annotated[str, Meta(description="PEM file of the certificate's private key, without a password.")] = ""
    tls_authority: Annotated[
        str,
        Meta(
            description="PEM file of the authority that signs the certificates of clients; who shows none is refused. "
            "Empty: clients need none."
        ),
    ] = ""
    stop_grace_s: Annotated[
        float,
        Meta(ge=0.0, le=600.0, description="Longest wait at SIGTERM for calls under way, in seconds."),
    ] = 5.0


class AccessSettings(Section, frozen=True, kw_only=True):
    """Users and what they may do. See docs/security.md."""

    enabled: Annotated[
        bool,
        Meta(description="Whether callers need a password and may do only what they were granted."),
    ] = False
    root_password_file: Annotated[
        str,
        Meta(
            description="File whose first line is the password that root gets in a new store; the variable "
            "ELANUS_ROOT_PASSWORD may hold it instead. Without either it is Milvus, on loopback alone."
        ),
    ] = ""


class StorageSettings(Section, frozen=True, kw_only=True):
    """The folder that holds everything."""

    data: Annotated[str, Meta(min_length=1, description="Folder of the store; made if missing.")] = "./elanus-data"
    free_bytes_min: Annotated[
        int,
        Meta(ge=0, description="Writes are refused, retriably, while the disk has less room than this."),
    ] = 64 * MIB
    scrub_interval_s: Annotated[
        float,
        Meta(ge=0, description="Pause between two background verifications of all loaded files. 0 turns them off."),
    ] = 3600.0
    scrub_bytes_per_s: Annotated[int, Meta(ge=1, description="Read rate of the background verification.")] = 8 * MIB
    places: Annotated[
        str,
        Meta(
            description="Places outside of the store to which clients may export snapshots, and from which they may "
            "restore them, by URL (s3://BUCKET/PREFIX, az://…, gs://…, file:///FOLDER), several with commas; what is "
            "below them is allowed, too. Empty: folders of the store itself alone. See docs/backup.md."
        ),
    ] = ""


class LogSettings(Section, frozen=True, kw_only=True):
    """The write-ahead log."""

    pchannel_count: Annotated[
        int,
        Meta(ge=1, le=256, description="Physical channels of a new store; fixed once the store is made."),
    ] = 4
    file_bytes_max: Annotated[
        int,
        Meta(ge=64 * KIB, le=4 * GIB, description="A log file of this size is followed by a new one."),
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


class SegmentSettings(Section, frozen=True, kw_only=True):
    """Growing data and its flush into immutable segments."""

    flush_bytes_max: Annotated[
        int,
        Meta(ge=64 * KIB, le=16 * GIB, description="A growing segment of this size is flushed."),
    ] = 128 * MIB
    flush_idle_s: Annotated[
        float,
        Meta(ge=0.1, le=86400.0, description="A growing segment without new rows for so long is flushed."),
    ] = 600.0
    segment_bytes_max: Annotated[
        int,
        Meta(ge=64 * KIB, le=64 * GIB, description="Compaction makes no segment larger than this."),
    ] = 1 * GIB
    loaded_bytes_max: Annotated[
        int,
        Meta(
            ge=0,
            description="A load is refused when the segments of a query node, with their indexes, would take more "
            "memory than this. 0: never, as what is mapped is given back when memory is short.",
        ),
    ] = 0
    growing_bytes_max: Annotated[
        int,
        Meta(ge=1 * MIB, description="Writes are refused, retriably, while growing data takes more than this."),
    ] = 2 * GIB


class CompactionSettings(Section, frozen=True, kw_only=True):
    """Merging small segments and folding in deletes, in the background."""

    enabled: Annotated[bool, Meta(description="Whether compaction starts by itself.")] = True
    segment_count_min: Annotated[
        int,
        Meta(ge=2, le=1024, description="So many small segments of a partition are merged at once."),
    ] = 4
    deleted_ratio_min: Annotated[
        float,
        Meta(gt=0.0, le=1.0, description="A segment with this share of deleted rows is rewritten without them."),
    ] = 0.2
    retention_ms: Annotated[
        int,
        Meta(ge=0, description="Deleted rows younger than this stay readable at an explicit earlier timestamp."),
    ] = 300_000


class ComputeSettings(Section, frozen=True, kw_only=True):
    """Threads for searches."""

    serving_threads: Annotated[
        int,
        Meta(ge=0, le=1024, description="Threads that search; 0 means one per core."),
    ] = 0


class LoggingSettings(Section, frozen=True, kw_only=True):
    """What is written to standard error, one line per event."""

    level: Annotated[
        Literal["debug", "info", "warning", "error"],
        Meta(description="Least serious event that is written."),
    ] = "warning"
    format: Annotated[
        Literal["text", "json"],
        Meta(description="text: `key=value` pairs for people. json: one object a line for machines."),
    ] = "text"


class ClusterSettings(Section, frozen=True, kw_only=True):
    """A cluster: each role a process. What the processes share, and how they reach one another."""

    meta: Annotated[
        str,
        Meta(description="Metadata that all share: etcd://HOST:PORT[,HOST:PORT]/PREFIX, or etcds:// for TLS."),
    ] = ""
    meta_history_s: Annotated[
        float,
        Meta(
            ge=0.0,
            le=86400.0,
            description="How long etcd keeps what was changed, in seconds: the active coordinator compacts what is "
            "older, for all that use this etcd. 0: leaves an etcd alone that others compact.",
        ),
    ] = 300.0
    meta_quota_bytes: Annotated[
        int,
        Meta(
            ge=MIB,
            description="Size at which etcd refuses writes (its `--quota-backend-bytes`), for the warning of "
            "`elanus status`; etcd 3.6 and later tells it.",
        ),
    ] = 2 * GIB
    store: Annotated[
        str,
        Meta(
            description="Objects that all share: s3://BUCKET/PREFIX, az://CONTAINER/PREFIX, gs://BUCKET/PREFIX, or "
            "file:///FOLDER for processes of one machine."
        ),
    ] = ""
    wal: Annotated[
        str,
        Meta(
            description="The log: store:// keeps it on the objects, kafka://HOST:PORT[,HOST:PORT…]/PREFIX or "
            "pulsar://HOST:PORT/TENANT/NAMESPACE/PREFIX on topics."
        ),
    ] = "store://"
    cache: Annotated[
        str,
        Meta(
            description="The one folder that a process writes to; nothing is lost with it. "
            "Empty: the user's own cache folder."
        ),
    ] = ""
    cache_bytes_max: Annotated[
        int,
        Meta(
            ge=MIB, description="Objects of a remote store that a process keeps in its cache folder, the least used go."
        ),
    ] = 16 * GIB
    host: Annotated[str, Meta(description="Address on which a process listens for the others.")] = "127.0.0.1"
    port: Annotated[Port, Meta(description="Port for the others; 0 takes a free one.")] = 0
    advertise: Annotated[
        str,
        Meta(description="Host under which the others reach this process. Empty: `cluster.host`."),
    ] = ""
    unix_path: Annotated[
        str,
        Meta(
            description="Unix socket to listen on instead of `cluster.host` and `cluster.port`, for processes of one "
            "machine: a whole path without #, at most 100 bytes. Empty: none."
        ),
    ] = ""
    labels: Annotated[
        str,
        Meta(
            pattern=r"^([^=,]+=[^=,]*(,[^=,]+=[^=,]*)*)?$",
            description="What resource groups may ask of a query node: KEY=VALUE[,KEY=VALUE].",
        ),
    ] = ""
    lease_s: Annotated[
        float,
        Meta(ge=0.5, le=600.0, description="A process that was not heard of for so long is replaced, in seconds."),
    ] = 15.0
    patience_s: Annotated[
        float,
        Meta(
            ge=0.0,
            le=3600.0,
            description="How long a proxy repeats a call while a shard or the coordinator moves, in seconds; longer "
            "than a lease and a take-over. 0: the lease and ten seconds.",
        ),
    ] = 0.0
    reply_bytes_max: Annotated[
        int,
        Meta(
            ge=KIB,
            le=INTERNAL_MESSAGE_BYTES_MAX // 2,
            description="A result that one process owes another and that is larger than this is handed over "
            "through the object store.",
        ),
    ] = 64 * MIB
    spill_ttl_s: Annotated[
        float,
        Meta(ge=1.0, le=86400.0, description="How long such a result is kept for who asked for it, in seconds."),
    ] = 300.0
    tls_certificate: Annotated[
        str,
        Meta(description="PEM file of this process's certificate. Empty: calls between processes are not encrypted."),
    ] = ""
    tls_key: Annotated[str, Meta(description="PEM file of the certificate's private key.")] = ""
    tls_authority: Annotated[str, Meta(description="PEM file of the authority that signed every certificate.")] = ""
    tls_name: Annotated[
        str,
        Meta(description="Name that every process's certificate carries. Empty: the host that it is reached by."),
    ] = ""


class EmbeddedSettings(Section, frozen=True, kw_only=True):
    """The helper process behind `elanus.connect`."""

    idle_exit_s: Annotated[
        float,
        Meta(ge=0.0, le=86400.0, description="The helper leaves so long after its last client, in seconds."),
    ] = 10.0


class Settings(Section, frozen=True, kw_only=True):
    """The whole tree."""

    server: ServerSettings = ServerSettings()
    access: AccessSettings = AccessSettings()
    storage: StorageSettings = StorageSettings()
    memory: MemorySettings = MemorySettings()
    log: LogSettings = LogSettings()
    segment: SegmentSettings = SegmentSettings()
    compaction: CompactionSettings = CompactionSettings()
    index: IndexSettings = IndexSettings()
    compute: ComputeSettings = ComputeSettings()
    quotas: QuotaSettings = QuotaSettings()
    models: ModelSettings = ModelSettings()
    logging: LoggingSettings = LoggingSettings()
    cluster: ClusterSettings = ClusterSettings()
    embedded: EmbeddedSettings = EmbeddedSettings()


class Setting(msgspec.Struct, frozen=True):
    """One leaf of the tree, described."""

    name: str
    kind: str
    default: object
    bounds: str
    description: str

    variable_prefix: ClassVar[str] = ENVIRONMENT_PREFIX

    @property
    def variable(self) -> str:
        """The environment variable that sets it."""
        return self.variable_prefix + self.name.upper().replace(".", "_")


@cache
def describe() -> tuple[Setting, ...]:
    """Every setting in the order of the tree. This takes a while, and each command asks several times."""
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
    """The tree from all sources; `flags` are keyed `section.name`, None values are not allowed.

    Raises SettingsError, before anything is started, for an unknown name, a wrong value or a broken relation.
    """
    tree: dict[str, dict[str, Any]] = {}
    origin: dict[str, str] = {}
    sources = (
        ("the file", _from_file(config) if config else {}),
        ("the environment", _from_environment(environment or {})),
        ("the command line", dict(flags or {})),
    )
    for where, values in sources:
        for name, value in values.items():
            section, _, leaf = name.partition(".")
            tree.setdefault(section, {})[leaf] = value
            origin[name] = f"{config}" if where == "the file" else where
    settings = _convert(tree, origin)
    _check_relations(settings)
    return settings


def explain(name: str) -> str:
    """What would be right for the setting `name`: kind, bounds and default."""
    for setting in describe():
        if setting.name == name:
            bounds = f" {setting.bounds}" if setting.bounds else ""
            return f"{setting.kind}{bounds}, default {setting.default!r}"
    raise SettingsError(f"there is no setting {name!r}{_nearest(name)}")


def markdown() -> str:
    """The text of docs/settings.md."""
    lines = [
        "# Settings",
        "",
        "Made by `elanus settings --markdown`. A setting comes, in rising priority, from its default, the TOML file",
        "given by `--config` or `ELANUS_CONFIG` (a table per section), its environment variable, and the command line",
        "(`--set section.name=value`, or the flag of its own that the common ones have).",
        "",
        "Four more variables are read: `ELANUS_CONFIG` names the TOML file, `ELANUS_RUNTIME_DIR` the private folder",
        "for the sockets of embedded helpers (default: `/tmp/elanus-<uid>`), `ELANUS_ROOT_PASSWORD` may hold the first",
        "password of root ([access](#access)), and `ELANUS_TOKEN` the `USER:PASSWORD` of commands that call a server.",
    ]
    last = ""
    for setting in describe():
        section = setting.name.partition(".")[0]
        if section != last:
            title = inspect.cleandoc(type(getattr(Settings(), section)).__doc__ or "")
            lines += [
                "",
                f"## {section}",
                "",
                title,
                "",
                "| setting | default | values | what it does |",
                "|---|---|---|---|",
            ]
            last = section
        values = f"{setting.kind} {setting.bounds}".strip().replace("|", "\\|")
        lines.append(f"| `{setting.name}` | `{setting.default!r}` | {values} | {setting.description} |")
    return "\n".join(lines) + "\n"


# --- sources --------------------------------------------------------------------------------------------------------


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
            raise SettingsError(f"{path}: {section!r} stands outside a table; settings are written under [section]")
        for name, value in table.items():
            values[f"{section}.{name}"] = value
    return values


def _from_environment(environment: Mapping[str, str]) -> dict[str, str]:
    names = {setting.variable: setting.name for setting in describe()}
    values: dict[str, str] = {}
    for variable in sorted(environment):
        if not variable.startswith(ENVIRONMENT_PREFIX) or variable in RESERVED_VARIABLES:
            continue
        if variable not in names:
            near = _nearest(variable.removeprefix(ENVIRONMENT_PREFIX).lower().replace("_", ".", 1))
            raise SettingsError(f"the environment variable {variable} names no setting{near}")
        values[names[variable]] = environment[variable]
    return values


def _convert(tree: dict[str, dict[str, Any]], origin: Mapping[str, str]) -> Settings:
    known = {setting.name for setting in describe()}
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
        # Text from the environment and the command line may stand for a number or a truth value; a file has types.
        return msgspec.convert(value, kind, strict=not isinstance(value, str))
    except msgspec.ValidationError as error:
        raise SettingsError(
            f"{name} = {value!r} (from {origin[name]}) is wrong: {error}; right is {explain(name)}"
        ) from error


def _check_relations(settings: Settings) -> None:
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
    if (memory := settings.memory.given_bytes()) is not None and memory < LIMIT_BYTES_MIN:
        raise SettingsError(f"memory.limit = {settings.memory.limit} is too small; give at least 200M")
    for name, path in (("server.unix_path", server.unix_path), ("cluster.unix_path", cluster.unix_path)):
        if len(path.encode()) > UNIX_PATH_BYTES_MAX:
            raise SettingsError(f"{name} is longer than {UNIX_PATH_BYTES_MAX} bytes: {path}")
    if cluster.unix_path and (cluster.unix_path[0] != "/" or "#" in cluster.unix_path):
        raise SettingsError(f"cluster.unix_path = {cluster.unix_path} must begin with / and hold no #")
    if bool(server.tls_certificate) != bool(server.tls_key):
        raise SettingsError("server.tls_certificate and server.tls_key go together")
    if server.tls_authority and not server.tls_certificate:
        raise SettingsError("server.tls_authority needs server.tls_certificate: only over TLS do clients show theirs")
    tls = [cluster.tls_certificate, cluster.tls_key, cluster.tls_authority]
    if any(tls) and not all(tls):
        raise SettingsError("cluster.tls_certificate, cluster.tls_key and cluster.tls_authority go together")
    if cluster.patience_s and cluster.patience_s <= cluster.lease_s + TAKE_OVER_S:
        raise SettingsError(
            f"cluster.patience_s = {cluster.patience_s} ends before a process that dies is replaced; it must be more "
            f"than cluster.lease_s and {TAKE_OVER_S:.0f} s, which are {cluster.lease_s + TAKE_OVER_S}"
        )
    if server.port and server.port == server.metrics_port:
        raise SettingsError(f"server.port and server.metrics_port are both {server.port}; they must differ")
    try:
        settings.quotas.limits()
    except ValueError as error:
        raise SettingsError(f"a rate under quotas is wrong: {error}") from error


# --- description ----------------------------------------------------------------------------------------------------


def _describe_field(name: str, field: msgspec.structs.FieldInfo) -> Setting:
    info = msgspec.inspect.type_info(field.type)
    schema = msgspec.json.schema(field.type)
    if isinstance(info, msgspec.inspect.Metadata):
        schema |= info.extra_json_schema or {}
    if "enum" in schema:
        kind, bounds = "one of " + ", ".join(schema["enum"]), ""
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
    """A hint with the known name most like `name`."""
    names = [setting.name for setting in describe()]
    leaves = [known for known in names if known.rpartition(".")[2] == name.rpartition(".")[2]]
    near = leaves or difflib.get_close_matches(name, names, n=1)
    return f"; did you mean {near[0]!r}?" if near else "; `elanus settings` lists them all"
