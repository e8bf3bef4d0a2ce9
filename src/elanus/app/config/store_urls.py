"""Opening the ports by URL: where metadata, objects and the log live.

    meta     etcd://[USER:PASSWORD@]HOST:PORT[,HOST:PORT…]/PREFIX     etcds:// for TLS
             sqlite:///absolute/path/meta.db                          one process
    objects  see `app.places`
    log      store://                                                 on the object store
             kafka://HOST:PORT[,HOST:PORT…]/PREFIX                    on topics PREFIX-elanus-dml_0 and so on
             pulsar://HOST:PORT/TENANT/NAMESPACE/PREFIX               the same; pulsar+ssl:// for TLS

Credentials and endpoints come from the usual environment variables: ETCDCTL_USER (user:password), ETCDCTL_CACERT,
ETCDCTL_CERT and ETCDCTL_KEY (PEM files) for etcd, the client's own properties for Kafka (KAFKA_SECURITY_PROTOCOL is
security.protocol, and so on, see `wal.kafka_settings`), those of its `client.conf` for Pulsar (`wal.pulsar_settings`).
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from urllib.parse import SplitResult, unquote

from elanus.app.config.object_store_urls import StoreUrlError, path_of, split_url
from elanus.app.config.object_store_urls import open_objects as open_objects  # offered here, too
from elanus.app.config.object_store_urls import remote_location as remote_location
from elanus.app.config.object_store_urls import same_log as same_log
from elanus.base.errors import StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.etcd import open_etcd
from elanus.meta.etcd_client import Options
from elanus.meta.sqlite import open_sqlite
from elanus.meta.store import MetaStore
from elanus.objects.remote import StoreRefusesError
from elanus.objects.store import ObjectStore
from elanus.wal.log import SharedLog
from elanus.wal.mq.kafka import KafkaBroker
from elanus.wal.mq.kafka_settings import KafkaLocation, client_options, is_prefix
from elanus.wal.mq.log import BrokerLog
from elanus.wal.mq.pulsar import PulsarBroker
from elanus.wal.mq.pulsar_settings import PULSAR_SCHEMES, PulsarLocation, client_properties, pulsar_location
from elanus.wal.object_store.log import ObjectLog


async def open_meta(runtime: Runtime, url: str, environment: Mapping[str, str]) -> MetaStore:
    """The meta store behind a URL. StoreUrlError, StoreRefusesError, UnavailableError, InUseError, StorageError."""
    parts = split_url(url)
    if is_etcd(url):
        return await _open_etcd(runtime, await etcd_options(runtime, url, environment))
    if parts.scheme == "sqlite":
        return await open_sqlite(runtime, path_of(parts))
    raise StoreUrlError(f"{url}: a meta store is etcd://, etcds:// or sqlite://")


async def _open_etcd(runtime: Runtime, options: Options) -> MetaStore:
    """An etcd that takes us as we are."""
    try:
        return await open_etcd(runtime, options)
    except StorageError as refusal:
        raise StoreRefusesError(refusal.message) from None


def open_log(
    runtime: Runtime, url: str, objects: ObjectStore, environment: Mapping[str, str] = os.environ
) -> SharedLog:
    """The log behind a URL, on an object store that was probed. StoreUrlError, StoreRefusesError. A broker is not asked
    before the first pchannel is opened."""
    parts = split_url(url)
    if parts.scheme == "store":
        return ObjectLog(runtime, objects)
    if parts.scheme == "kafka":
        return BrokerLog(runtime, KafkaBroker(runtime, kafka_location(url, environment)))
    if parts.scheme in PULSAR_SCHEMES:
        return BrokerLog(runtime, PulsarBroker(runtime, _pulsar_location(runtime, parts, environment)))
    raise StoreUrlError(f"{url}: a log is store://, kafka:// or pulsar://")


def _pulsar_location(runtime: Runtime, url: SplitResult, environment: Mapping[str, str]) -> PulsarLocation:
    """Where the topics behind a URL are, and how they are reached. StoreUrlError."""
    file = environment.get("PULSAR_CLIENT_CONF", "")
    try:
        text = runtime.files.read(file).decode() if file else ""
        return pulsar_location(url, client_properties(environment, text))
    except FileNotFoundError:
        raise StoreUrlError(f"PULSAR_CLIENT_CONF={file}: there is no such file") from None
    except ValueError as error:
        raise StoreUrlError(str(error)) from None


def kafka_location(url: str, environment: Mapping[str, str]) -> KafkaLocation:
    """Where the topics behind a URL are, and how their brokers are reached. StoreUrlError."""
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
    """Whether metadata are in an etcd. StoreUrlError."""
    return split_url(url).scheme in ("etcd", "etcds")


async def etcd_options(runtime: Runtime, url: str, environment: Mapping[str, str]) -> Options:
    """How the etcd behind a URL is reached. StoreUrlError."""
    parts = split_url(url)
    credentials, _, hosts = parts.netloc.rpartition("@")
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
