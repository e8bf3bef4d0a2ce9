"""Opens the meta store, the object store and the WAL by URL.

    meta     etcd://[USER:PASSWORD@]HOST:PORT[,HOST:PORT…]/PREFIX     etcds:// for TLS
             sqlite:///absolute/path/meta.db                          for a single process
    objects  see `object_store_urls`
    WAL      store://                                                 in the object store
             kafka://HOST:PORT[,HOST:PORT…]/PREFIX                    in topics PREFIX-elanus-dml_0 and so on
             pulsar://HOST:PORT/TENANT/NAMESPACE/PREFIX               likewise; pulsar+ssl:// for TLS

Credentials and endpoints come from the usual environment variables. etcd: ETCDCTL_USER (user:password), and the PEM
files ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY. Kafka: the client's properties, such as KAFKA_SECURITY_PROTOCOL for
security.protocol (`wal.mq.kafka`). Pulsar: the properties of its `client.conf` (`wal.mq.pulsar_settings`).
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from urllib.parse import SplitResult, unquote

from elanus.app.config.object_store_urls import StoreUrlError, path_of, split_url
from elanus.app.config.object_store_urls import open_objects as open_objects  # re-exported
from elanus.app.config.object_store_urls import remote_location as remote_location
from elanus.app.config.object_store_urls import same_log as same_log
from elanus.base.addresses import split_login
from elanus.base.errors import StorageError
from elanus.base.limits import GIB
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import QUIET, Events
from elanus.meta.etcd import open_etcd
from elanus.meta.etcd_client import Options
from elanus.meta.sqlite import open_sqlite
from elanus.meta.store import MetaStore
from elanus.objects.remote import StoreRefusesError
from elanus.objects.store import ObjectStore
from elanus.wal.log import SharedLog
from elanus.wal.mq.kafka import KafkaBroker, KafkaLocation, client_options, is_prefix
from elanus.wal.mq.log import BrokerLog
from elanus.wal.mq.pulsar import PulsarBroker
from elanus.wal.mq.pulsar_settings import PULSAR_SCHEMES, PulsarLocation, client_properties, pulsar_location
from elanus.wal.object_store.log import ObjectLog


async def open_meta(runtime: Runtime, url: str, environment: Mapping[str, str]) -> MetaStore:
    """Open the meta store at a URL.

    Raises StoreUrlError, StoreRefusesError, UnavailableError, InUseError or StorageError.
    """
    parts = split_url(url)
    if is_etcd(url):
        return await _open_etcd(runtime, await etcd_options(runtime, url, environment))
    if parts.scheme == "sqlite":
        return await open_sqlite(runtime, path_of(parts))
    raise StoreUrlError(f"{url}: a meta store is etcd://, etcds:// or sqlite://")


async def _open_etcd(runtime: Runtime, options: Options) -> MetaStore:
    """Open etcd. Raises StoreRefusesError if it rejects this client's credentials or configuration."""
    try:
        return await open_etcd(runtime, options)
    except StorageError as refusal:
        raise StoreRefusesError(refusal.message) from None


def open_log(
    runtime: Runtime,
    url: str,
    objects: ObjectStore,
    environment: Mapping[str, str] = os.environ,
    *,
    merges_slots: bool,
    events: Events = QUIET,
    backlog_bytes: int = GIB,
) -> SharedLog:
    """Create the WAL for a URL; `objects` must have been probed. Raises StoreUrlError or StoreRefusesError.

    No broker is contacted until the first pchannel is opened. `merges_slots` and `events` are for `ObjectLog`, and
    `backlog_bytes` is for `PulsarBroker`.
    """
    parts = split_url(url)
    if parts.scheme == "store":
        return ObjectLog(runtime, objects, merges_slots=merges_slots, events=events)
    if parts.scheme == "kafka":
        return BrokerLog(runtime, KafkaBroker(runtime, kafka_location(url, environment)))
    if parts.scheme in PULSAR_SCHEMES:
        return BrokerLog(runtime, PulsarBroker(runtime, _pulsar_location(runtime, parts, environment), backlog_bytes))
    raise StoreUrlError(f"{url}: a log is store://, kafka:// or pulsar://")


def _pulsar_location(runtime: Runtime, url: SplitResult, environment: Mapping[str, str]) -> PulsarLocation:
    """Resolve a Pulsar URL to its topics and client settings. Raises StoreUrlError."""
    file = environment.get("PULSAR_CLIENT_CONF", "")
    try:
        text = runtime.files.read(file).decode() if file else ""
        return pulsar_location(url, client_properties(environment, text))
    except FileNotFoundError:
        raise StoreUrlError(f"PULSAR_CLIENT_CONF={file}: there is no such file") from None
    except ValueError as error:
        raise StoreUrlError(str(error)) from None


def kafka_location(url: str, environment: Mapping[str, str]) -> KafkaLocation:
    """Resolve a Kafka URL to its brokers, topic prefix and client settings. Raises StoreUrlError."""
    parts = split_url(url)
    prefix = parts.path.strip("/")
    if not parts.netloc or "@" in parts.netloc or not is_prefix(prefix):
        raise StoreUrlError(
            f"{url.rpartition('@')[2]}: kafka://HOST:PORT[,HOST:PORT…]/PREFIX, the prefix of letters, digits, '.', '_' "
            "and '-'; credentials come from KAFKA_SASL_USERNAME and KAFKA_SASL_PASSWORD"
        )
    servers = ",".join(host if ":" in host else f"{host}:9092" for host in parts.netloc.split(",") if host)
    return KafkaLocation(servers=servers, prefix=prefix, options=client_options(environment))


def is_etcd(url: str) -> bool:
    """Return whether the URL is an etcd URL. Raises StoreUrlError if it is malformed."""
    return split_url(url).scheme in ("etcd", "etcds")


async def etcd_options(runtime: Runtime, url: str, environment: Mapping[str, str]) -> Options:
    """Resolve an etcd URL to its connection options. Raises StoreUrlError."""
    parts = split_url(url)
    credentials, _, hosts = parts.netloc.rpartition("@")
    if split_login(url)[1] != credentials:
        raise StoreUrlError(f"{split_login(url)[0]}: percent-encode the characters /, ? and # of its password")
    credentials = unquote(credentials) or environment.get("ETCDCTL_USER", "")
    user, _, password = credentials.partition(":")
    endpoints = tuple(host if ":" in host else f"{host}:2379" for host in hosts.split(",") if host)
    if not endpoints:
        raise StoreUrlError(f"{parts.geturl()}: etcd://HOST:PORT/PREFIX")

    async def pem(name: str) -> bytes | None:
        path = environment.get(name, "")
        return await runtime.compute.run_io(runtime.files.read, path) if path else None

    return Options(
        endpoints=endpoints,
        prefix=parts.path.strip("/"),
        user=user,
        password=password or environment.get("ETCDCTL_PASSWORD", ""),
        tls=parts.scheme == "etcds",
        authority=await pem("ETCDCTL_CACERT"),
        certificate=await pem("ETCDCTL_CERT"),
        private_key=await pem("ETCDCTL_KEY"),
    )
