"""Runs real services for tests: etcd, object stores and message brokers.

If a service is not installed, tests that need it are skipped with a line that says how to get it.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import hmac
import importlib.util
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections import deque
from collections.abc import Sequence
from email.utils import formatdate
from pathlib import Path

import psutil
import pytest

from tests.support.waiting import wait_until

PORTS = range(20_000, 32_000)
"""Below the ephemeral range, so that no outgoing connection takes a port before its server binds it."""
RESERVATIONS_MAX = 64
"""Each takes a file descriptor. The server of an older one has long bound its port."""
_given: set[int] = set()
_reservations: deque[int] = deque()


def free_port(count: int = 1) -> int:
    """Return the first of `count` consecutive free ports that were not returned before.

    Other test processes search concurrently. A UDP socket on the same number keeps them from choosing a port before its
    server has bound it, and is not in that server's way.
    """
    while True:
        first = random.SystemRandom().choice(PORTS)
        ports = set(range(first, first + count))
        if ports & _given:
            continue
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            reservations = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in ports]
            for port, reservation in zip(ports, reservations, strict=True):
                reservation.bind(("127.0.0.1", port))
                stack.enter_context(socket.socket()).bind(("127.0.0.1", port))
            _given.update(ports)
            _reservations.extend(reservation.detach() for reservation in reservations)
            while len(_reservations) > RESERVATIONS_MAX:
                socket.close(_reservations.popleft())
            return first


def pause_process(pid: int) -> None:
    """Send SIGSTOP and wait until every thread has stopped. On a busy machine, some still serve for a while."""
    os.kill(pid, signal.SIGSTOP)

    def has_stopped() -> bool:
        thread_ids = [thread.id for thread in psutil.Process(pid).threads()] if psutil.LINUX else [pid]
        states = {psutil.Process(thread_id).status() for thread_id in thread_ids}
        return states <= {psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE}

    wait_until(has_stopped, f"process {pid} to stop", ignoring=psutil.NoSuchProcess, pause_s=0.001)


def find_etcd() -> str:
    """Return the path of the etcd binary, or skip the test."""
    found = shutil.which("etcd")
    if found is None:
        pytest.skip("needs etcd: apt-get install etcd-server")
    return found


class Service:
    """A server process on a port of the loopback interface."""

    def __init__(self, command: Sequence[str], port: int, log: Path, environment: dict[str, str] | None = None) -> None:
        self._command = list(command)
        self._environment = {**os.environ, **(environment or {})}
        self._log = log
        self.port = port
        self.process = self._spawn()

    def _spawn(self) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            return subprocess.Popen(
                self._command, stdout=log, stderr=log, env=self._environment, start_new_session=True
            )

    def _read_log(self) -> str:
        return self._log.read_text(errors="replace")[-2000:]

    def wait_ready(self) -> None:
        """Wait until the service listens and has answered a request."""

        def connect() -> None:
            assert self.process.poll() is None, self._read_log()
            socket.create_connection(("127.0.0.1", self.port), 1).close()

        wait_until(connect, self._read_log, ignoring=OSError)
        self._wait_serving()

    def _wait_serving(self) -> None:
        """Wait until a request succeeds. An open port does not prove that."""

    def pause(self) -> None:
        """Stop the service, which then keeps its connections but does not respond."""
        pause_process(self.process.pid)

    def resume(self) -> None:
        """Resume a paused service."""
        self.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kill the service without a graceful shutdown."""
        self.process.send_signal(signal.SIGCONT)
        self.process.kill()
        self.process.wait()

    def start_again(self) -> None:
        """Restart with the same command, port and directory."""
        self.process = self._spawn()
        self.wait_ready()


class Etcd(Service):
    """An etcd member, ready once it knows a leader."""

    def __init__(self, directory: Path, name: str, peers: dict[str, int], flags: Sequence[str], scheme: str) -> None:
        port, self._health_port = free_port(), free_port()
        url, peer_url = f"{scheme}://127.0.0.1:{port}", f"http://127.0.0.1:{peers[name]}"
        members = ",".join(f"{member}=http://127.0.0.1:{peer}" for member, peer in peers.items())
        command = [find_etcd(), "--name", name, "--data-dir", str(directory / name), "--listen-client-urls", url]
        command += ["--advertise-client-urls", url, "--listen-peer-urls", peer_url]
        command += ["--initial-advertise-peer-urls", peer_url, "--initial-cluster", members]
        command += ["--listen-metrics-urls", f"http://127.0.0.1:{self._health_port}", *flags]
        super().__init__(command, port, directory / f"{name}.log")

    def _wait_serving(self) -> None:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        url = f"http://127.0.0.1:{self._health_port}/health"
        wait_until(lambda: direct.open(url, timeout=5).close(), "etcd to have a leader", ignoring=OSError)


def start_etcd(directory: Path, *flags: str, scheme: str = "http") -> Service:
    """Start a single-member etcd with its data in `directory` and wait until it is ready."""
    service = Etcd(directory, "etcd", {"etcd": free_port()}, flags, scheme)
    service.wait_ready()
    return service


def start_etcd_members(directory: Path, count: int, *flags: str) -> list[Service]:
    """Start an etcd cluster and wait until it is ready."""
    peers = {f"member-{number}": free_port() for number in range(count)}
    members: list[Service] = [Etcd(directory, name, peers, flags, "http") for name in peers]
    for member in members:
        member.wait_ready()
    return members


# --- object stores --------------------------------------------------------------------------------------------------
SERVICES = Path(__file__).resolve().parents[2] / ".services"
"""Install directory for test services that have no system package."""
ACCESS_KEY, SECRET_KEY = "AKTEST", "SKTEST-SECRET"
BUCKET = "elanus"
AZURE_ACCOUNT = "devstoreaccount1"
AZURE_KEY = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
"""Azurite's public account."""


def s3_environment(port: int) -> dict[str, str]:
    """Return the environment variables for a test S3 server."""
    return {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_REGION": "us-east-1",
    }


def azure_environment(port: int) -> dict[str, str]:
    """Return the environment variables for Azurite."""
    return {
        "AZURE_STORAGE_ACCOUNT_NAME": AZURE_ACCOUNT,
        "AZURE_STORAGE_ACCOUNT_KEY": AZURE_KEY,
        "AZURE_STORAGE_ENDPOINT": f"http://127.0.0.1:{port}/{AZURE_ACCOUNT}",
    }


def make_bucket(port: int) -> None:
    """Create the bucket of the tests on an S3-compatible server, which may answer 503 for a while after it listens.

    It may also refuse a connection after it has accepted one: MinIO listens briefly to see whether its port is free.
    """
    boto3 = pytest.importorskip("boto3", reason="needs boto3, which moto brings: pip install 'moto[server]'")
    botocore = pytest.importorskip("botocore.exceptions")
    client = boto3.client(
        "s3",
        endpoint_url=f"http://127.0.0.1:{port}",
        aws_access_key_id=ACCESS_KEY,
        aws_secret_access_key=SECRET_KEY,
        region_name="us-east-1",
        config=boto3.session.Config(retries={"total_max_attempts": 1}),
    )

    def create() -> bool:
        try:
            client.create_bucket(Bucket=BUCKET)
        except client.exceptions.BucketAlreadyOwnedByYou:
            pass
        except client.exceptions.ClientError as error:
            if error.response["ResponseMetadata"]["HTTPStatusCode"] < 500:
                raise
            return False
        return True

    wait_until(create, f"a bucket on port {port}", ignoring=(botocore.HTTPClientError, botocore.ConnectionError))


def start_moto(directory: Path) -> Service:
    """Start moto's in-memory S3 server and create the test bucket."""
    if importlib.util.find_spec("moto") is None:
        pytest.skip("needs moto: pip install 'moto[server]'")
    port = free_port()
    program = Path(__file__).with_name("moto_server.py")
    command = [sys.executable, "-P", str(program), "-H", "127.0.0.1", "-p", str(port)]
    service = S3Server(command, port, directory / "moto.log")
    service.wait_ready()
    return service


def start_azurite(directory: Path) -> Service:
    """Start Azurite, from AZURITE_HOME or .services (see .ci/run), and create the test container."""
    home = Path(os.environ.get("AZURITE_HOME", SERVICES))
    program = home / "node_modules/azurite/dist/src/blob/main.js"
    node = shutil.which("node")
    if node is None or not program.exists():
        pytest.skip("needs azurite: npm install --prefix .services azurite")
    port = free_port()
    flags = ["--blobHost", "127.0.0.1", "--blobPort", str(port), "--location", str(directory), "--skipApiVersionCheck"]
    service = Service([node, str(program), *flags, "--disableTelemetry"], port, directory / "azurite.log")
    service.wait_ready()
    make_container(port)
    return service


def make_container(port: int) -> None:
    """Create the container of the tests on Azurite: one signed request (Shared Key, 2021-08-06)."""
    date, version = formatdate(usegmt=True), "2021-08-06"
    resource = f"/{AZURE_ACCOUNT}/{AZURE_ACCOUNT}/{BUCKET}\nrestype:container"
    signed = "PUT" + "\n" * 12 + f"x-ms-date:{date}\nx-ms-version:{version}\n{resource}"
    digest = hmac.new(base64.b64decode(AZURE_KEY), signed.encode(), hashlib.sha256).digest()
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/{AZURE_ACCOUNT}/{BUCKET}?restype=container",
        method="PUT",
        headers={
            "x-ms-date": date,
            "x-ms-version": version,
            "Authorization": f"SharedKey {AZURE_ACCOUNT}:{base64.b64encode(digest).decode()}",
        },
    )
    urllib.request.urlopen(request, timeout=10).close()


class S3Server(Service):
    """An S3 server, ready once it has the test bucket, which is created if it is missing."""

    def _wait_serving(self) -> None:
        make_bucket(self.port)


def start_minio(directory: Path) -> Service:
    """Start MinIO, from PATH or .services (see tools/cluster_services.sh), and create the test bucket."""
    program = shutil.which("minio", path=f"{os.environ.get('PATH', '')}:{SERVICES / 'minio/bin'}")
    if program is None:
        pytest.skip("needs minio: run tools/cluster_services.sh where micromamba is at hand")
    port = free_port()
    command = [program, "server", "--quiet", "--address", f"127.0.0.1:{port}", str(directory / "minio")]
    keys = {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY, "MINIO_BROWSER": "off"}
    service = S3Server(command, port, directory / "minio.log", {**keys, "MINIO_UPDATE": "off"})
    service.wait_ready()
    return service


class Radosgw(Service):
    """Ceph's S3 gateway on a one-node cluster in memory (tools/one_node_radosgw.sh)."""

    def __init__(self, directory: Path) -> None:
        if shutil.which("radosgw") is None or shutil.which("ceph-mon") is None:
            pytest.skip("needs radosgw: apt-get install ceph-mon ceph-osd ceph-mgr radosgw ceph-common")
        self._directory = directory
        script = Path(__file__).resolve().parents[2] / "tools/one_node_radosgw.sh"
        port, monitor = free_port(), free_port()
        super().__init__([str(script), str(directory), str(port), str(monitor)], port, directory / "radosgw.log")
        try:
            self.process.wait(120)
            make_bucket(port)
        except BaseException:
            self.kill()
            raise

    def _pid(self) -> int:
        return int((self._directory / "rgw.pid").read_text())

    def pause(self) -> None:
        pause_process(self._pid())

    def resume(self) -> None:
        os.kill(self._pid(), signal.SIGCONT)

    def kill(self) -> None:
        """Kill the whole one-node cluster."""
        for file in self._directory.glob("*.pid"):
            try:
                os.kill(int(file.read_text()), signal.SIGCONT)
                os.kill(int(file.read_text()), signal.SIGKILL)
            except ProcessLookupError:
                continue


# --- message brokers ------------------------------------------------------------------------------------------------
class Broker(Service):
    """A message broker on `address`, run by `kafka.sh` or `pulsar.sh` in tools/brokers.

    The constructor does not wait for it, because brokers may need each other to start.
    """

    PORTS_EACH = 3

    def __init__(self, script: str, directory: Path, port: int, address: str = "127.0.0.1", **environment: str) -> None:
        if shutil.which("java") is None or shutil.which("mvn") is None:
            pytest.skip("needs Java 25 and Maven 3.10")
        command = [str(Path(__file__).resolve().parents[2] / "tools/brokers" / script), str(directory), str(port)]
        self.said = ""
        """The address in the form that the WAL tests expect."""
        super().__init__(command, port, directory.with_suffix(".log"), {"ADDRESS": address, **environment})

    def _spawn(self) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            return subprocess.Popen(
                self._command, stdout=subprocess.PIPE, stderr=log, env=self._environment, start_new_session=True
            )

    def wait_ready(self) -> None:
        """Wait until the broker serves."""
        assert self.process.stdout is not None
        self.said = self.process.stdout.readline().decode().strip()
        assert self.said, self._log.read_text(errors="replace")[-2000:]

    # The script and its children form their own process group.
    def pause(self) -> None:
        os.killpg(self.process.pid, signal.SIGSTOP)
        for child in psutil.Process(self.process.pid).children(recursive=True):
            pause_process(child.pid)

    def resume(self) -> None:
        os.killpg(self.process.pid, signal.SIGCONT)

    def kill(self) -> None:
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
