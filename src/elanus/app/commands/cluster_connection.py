"""How a command reaches a cluster's nodes: through the meta store and the port between processes."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

from elanus.app.config.settings import ClusterSettings
from elanus.app.config.store_urls import open_meta
from elanus.app.distributed.process import link_of
from elanus.base.addresses import split_login
from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.link.transport import StreamTransport
from elanus.meta.catalog import fetch
from elanus.meta.records import CLUSTER, Cluster
from elanus.meta.store import MetaStore
from elanus.nodes.protocols.transport import Transport


class ClusterConnection(NamedTuple):
    """What a command needs to call a cluster's nodes."""

    runtime: Runtime
    meta: MetaStore
    transport: Transport
    cluster_id: str


@asynccontextmanager
async def connect_to_cluster(settings: ClusterSettings) -> AsyncIterator[ClusterConnection]:
    """Connect. Raises UnavailableError if the meta store is unreachable, CorruptedError if it is empty."""
    runtime = real_runtime(lambda name, error: None)
    try:
        meta = await open_meta(runtime, settings.meta, os.environ)
        try:
            cluster = await fetch(meta, Cluster, CLUSTER)
            if cluster is None:
                raise CorruptedError(f"no cluster has ever been started on {split_login(settings.meta)[0]}")
            link = link_of(settings, cluster.record.cluster_id)
            transport = StreamTransport(link, runtime, report=lambda error: None, observe=lambda *call: None)
            yield ClusterConnection(runtime, meta, transport, cluster.record.cluster_id)
        finally:
            await meta.close()
    finally:
        await runtime.stop_tasks()
        runtime.close()
