"""The WAL of a cluster under test: on its object store, or on the message brokers in TEST_LOG.

`kafka` is three brokers, two of which must store a message before it is acknowledged; `pulsar` is one process.
"""

from __future__ import annotations

import asyncio
import os
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.wal.log import TruncatedError
from elanus.wal.mq.client import Broker as Topics
from elanus.wal.mq.fencing import CUT, Kind, accept
from elanus.wal.mq.format import decode_message
from elanus.wal.mq.kafka import KafkaBroker, KafkaLocation
from elanus.wal.mq.pulsar import PulsarBroker
from elanus.wal.mq.pulsar_settings import pulsar_location
from tests.support.services import Broker, free_port
from tests.support.waiting import wait_until

KAFKA_BROKERS = 3
REPLACED_S = 6.0
"""A Kafka broker that is paused this long loses its leadership."""
SEEN_S_MAX = 60.0
RECOVERED_S_MAX = 180.0


@dataclass
class ClusterLog:
    """A cluster's WAL: on brokers, or on the object store if there are none."""

    url: str = "store://"
    environment: dict[str, str] = field(default_factory=dict)
    brokers: list[Broker] = field(default_factory=list)
    addresses: list[str] = field(default_factory=list)
    """The brokers' addresses, as HOST:PORT."""

    def stop_for(self, seconds: float) -> None:
        """Pause all brokers."""
        for broker in self.brokers:
            broker.pause()
        time.sleep(seconds)
        for broker in self.brokers:
            broker.resume()

    def restart(self) -> None:
        """Kill all brokers and restart them together, since they need each other to start."""
        for broker in self.brokers:
            broker.kill()
        with ThreadPoolExecutor() as pool:
            list(pool.map(Broker.start_again, self.brokers))
        if self.url.startswith("pulsar:"):
            self._wait_for_pulsar()

    def _wait_for_pulsar(self) -> None:
        """Wait until Pulsar stores messages. After a crash it opens its port long before its bookie has recovered."""
        check_health = partial(self._call_pulsar, "GET", "brokers/health")  # writes a message and reads it back
        wait_until(check_health, "Pulsar", ignoring=OSError, within_s=RECOVERED_S_MAX, pause_s=1)

    def _call_pulsar(self, method: str, path: str) -> None:
        url = f"{self.environment['PULSAR_WEB_SERVICE_URL']}/admin/v2/{path}"
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        direct.open(urllib.request.Request(url, method=method), timeout=30).close()

    def move_leaders(self) -> None:
        """Move every topic to another broker, or reload it if there is only one."""
        if len(self.brokers) == 1:
            self._call_pulsar("PUT", "namespaces/public/default/unload")
            return
        for broker in self.brokers:
            broker.pause()
            time.sleep(REPLACED_S)
            broker.resume()
            time.sleep(REPLACED_S)

    def connect(self, runtime: Runtime) -> Topics:
        """Return a client of the brokers."""
        if self.url.startswith("kafka:"):
            return KafkaBroker(runtime, KafkaLocation(servers=",".join(self.addresses), prefix="log"))
        properties = {"webServiceUrl": self.environment["PULSAR_WEB_SERVICE_URL"]}
        return PulsarBroker(runtime, pulsar_location(urlsplit(self.url), properties))


@contextmanager
def cluster_log(folder: Path, address: str) -> Iterator[ClusterLog]:
    """Run the configured WAL backend, with its brokers listening on `address`."""
    kind = os.environ.get("TEST_LOG", "")
    if not kind:
        yield ClusterLog()
        return
    ports = [free_port(Broker.PORTS_EACH) for _ in range(KAFKA_BROKERS if kind == "kafka" else 1)]
    addresses = [f"{address}:{port}" for port in ports]
    if kind == "kafka":
        log = ClusterLog(f"kafka://{','.join(addresses)}/log", addresses=addresses)
        scripts = ["kafka.sh"] * KAFKA_BROKERS
    else:
        log = ClusterLog(f"pulsar://{addresses[0]}/public/default/log", addresses=addresses)
        log.environment["PULSAR_WEB_SERVICE_URL"] = f"http://{address}:{ports[0] + 1}"
        scripts = ["pulsar.sh"]
    voters = ",".join(f"{node}@{address}:{port + 1}" for node, port in enumerate(ports, 1))
    with ExitStack() as stack:
        for node, (script, port) in enumerate(zip(scripts, ports, strict=True), 1):
            broker = Broker(script, folder / f"broker-{node}", port, address, NODE=str(node), VOTERS=voters)
            stack.callback(broker.kill)
            log.brokers.append(broker)
        for broker in log.brokers:
            broker.wait_ready()
        yield log


def see_late_write(log: ClusterLog, pchannels: Iterable[str], wake: Callable[[], None]) -> None:
    """Call `wake` and wait until a fenced owner's write reaches a topic.

    Reading starts before the call because the WAL is truncated soon.
    """
    late = asyncio.Event()

    async def watch(broker: Topics, pchannel: str) -> None:
        topic = await broker.topic(pchannel)
        while True:
            standing, reader = CUT, topic.read((await topic.beginning()).offset)
            try:
                while True:
                    for _, data in await reader.next():
                        claim = decode_message(data, topic.name).claim
                        if claim.kind == Kind.DATA and claim.term < standing.term:
                            late.set()
                        standing = accept(standing, claim) or standing
            except TruncatedError:
                await reader.close()

    async def main() -> None:
        runtime = real_runtime(lambda *failure: print("watching the log:", *failure))
        broker = log.connect(runtime)
        for pchannel in pchannels:
            runtime.tasks.spawn(watch(broker, pchannel), name=f"watch {pchannel}")
        await asyncio.sleep(1.0)
        assert not late.is_set(), "a write came late before anybody woke"
        wake()
        async with asyncio.timeout(SEEN_S_MAX):
            await late.wait()
        await runtime.stop_tasks()
        runtime.close()

    asyncio.run(main())
