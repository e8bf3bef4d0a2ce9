"""`elanus serve`, `check`, `repair`, `backup` and `promote` on MinIO and Azurite."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import grpc
import obstore
import pytest
import urllib3
from pymilvus import MilvusClient, MilvusException

from elanus.app.config import settings
from elanus.app.config.object_store_urls import open_objects
from elanus.app.server.serve import EXIT_REPLACED
from elanus.base.runtime.system import real_runtime
from elanus.objects import paths, remote
from tests.monitoring.support import Scrape, post
from tests.objects import slow_s3
from tests.support import certificates, services
from tests.support.servers import LocalServer, StartRefusedError, cluster, elanus
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

Serve = Callable[..., LocalServer]
WAIT_S_MAX = 60


@pytest.fixture(scope="module")
def minio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[services.Service]:
    service = services.start_minio(tmp_path_factory.mktemp("minio"))
    yield service
    service.kill()


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    scheme = getattr(request, "param", "s3")
    if scheme == "az":
        azurite = services.start_azurite(tmp_path)
        request.addfinalizer(azurite.kill)
        environment = services.azure_environment(azurite.port)
    else:
        environment = services.s3_environment(request.getfixturevalue("minio").port)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    return f"{scheme}://{services.BUCKET}/{tmp_path.name}"


@pytest.fixture
def serve(url: str, tmp_path: Path) -> Iterator[Serve]:
    def start(*flags: str, location: str = url, cache: str = "cache") -> LocalServer:
        server = LocalServer(location, "--cache", str(tmp_path / cache), *flags)
        stack.callback(server.kill)
        return server.wait_ready()

    with ExitStack() as stack:
        yield start


def insert(client: MilvusClient, keys: range, timeout_s: float = WAIT_S_MAX) -> None:
    client.insert("docs", [{"id": key, "vector": [key, 1.0]} for key in keys], timeout=timeout_s)


def fill(server: LocalServer) -> None:
    """Store the keys below 100, half of them flushed."""
    with closing(MilvusClient(server.uri)) as client:
        client.create_collection("docs", dimension=2, metric_type="L2", num_shards=2)
        insert(client, range(50))
        client.flush("docs")
        insert(client, range(50, 100))


def read_keys(uri: str) -> set[int]:
    with closing(MilvusClient(uri)) as client:
        client.load_collection("docs")
        return {row["id"] for row in client.query("docs", "id >= 0", ["id"], consistency_level="Strong")}


@contextmanager
def writing(server: LocalServer) -> Iterator[list[int]]:
    """Insert single rows until the block ends, and yield the acknowledged keys."""
    acknowledged, has_begun, has_ended = list(range(100)), threading.Event(), threading.Event()

    def write() -> None:
        with closing(MilvusClient(server.uri)) as client:
            for key in itertools.takewhile(lambda _: not has_ended.wait(0.01), itertools.count(100)):
                with suppress(MilvusException, grpc.RpcError):
                    insert(client, range(key, key + 1), timeout_s=2)
                    acknowledged.append(key)
                if len(acknowledged) > 120:
                    has_begun.set()

    thread = threading.Thread(target=write)
    thread.start()
    try:
        assert has_begun.wait(WAIT_S_MAX)
        yield acknowledged
    finally:
        has_ended.set()
        thread.join()


def succeed(*words: str) -> str:
    result = elanus(*words)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize("url", ["s3", "az"], indirect=True)
def test_killed_server_is_replaced_on_an_empty_disk(serve: Serve, url: str) -> None:
    fill(first := serve())
    with writing(first) as acknowledged:
        first.kill()
    second = serve(cache="empty")
    with closing(MilvusClient(second.uri)) as client:
        assert client.search("docs", [[7.0, 1.0]], limit=1)[0][0]["id"] == 7
    assert read_keys(second.uri) >= set(acknowledged)
    assert url in second.announcement and second.stop() == 0


@pytest.mark.parametrize("url", ["s3", "az"], indirect=True)
def test_real_stores_accept_concurrent_parts(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    data = os.urandom(remote.CONCURRENT_PARTS_FROM_BYTES + 5)
    key = paths.scalars(paths.segment_directory(1, "shard", 2, "token"))

    async def upload() -> bytes:
        with closing(real_runtime(lambda *_: None)) as runtime:
            bucket = await open_objects(runtime, url, os.environ)
            monkeypatch.setattr(bucket, "_with_fallback", lambda *_, **__: pytest.fail("it was sent in one piece"))
            await bucket.put(key, [data[:9], data[9:]])
            return await bucket.get(key)

    assert asyncio.run(upload()) == data


def test_second_server_takes_over(serve: Serve) -> None:
    fill(first := serve())
    for flags in (("--port", first.address.rpartition(":")[2]), ("--read-only",), ("--processes", "2")):
        with pytest.raises(StartRefusedError):
            serve(*flags)
    with writing(first) as acknowledged:
        second = serve()
        assert first.process.wait(WAIT_S_MAX) == EXIT_REPLACED
    assert "taken this store over" in first.errors()
    assert read_keys(second.uri) >= set(acknowledged)
    serve()
    assert second.process.wait(WAIT_S_MAX) == EXIT_REPLACED  # while idle


def test_erased_rows_leave_the_cache_and_that_of_an_exited_server(serve: Serve, tmp_path: Path) -> None:
    leftover = tmp_path / "cache/server-1/objects/old.copy"
    leftover.parent.mkdir(parents=True)
    leftover.touch()
    fill(server := serve())
    succeed("backup", str(tmp_path / "backups"), "--from", server.uri)
    assert read_keys(server.uri) == set(range(100))
    copies = set(tmp_path.glob("cache/server-0/objects/*.copy"))
    with closing(MilvusClient(server.uri)) as client:
        client.delete("docs", list(range(1, 100)))
    succeed("erase", "docs", "--from", server.uri, "--yes")
    assert copies and not any(path.exists() for path in (*copies, leftover))
    assert read_keys(serve().uri) == {0}


def test_check_and_backup_never_take_over(serve: Serve, url: str, tmp_path: Path, minio: services.Service) -> None:
    assert "holds no store" in elanus("check", url).stderr
    fill(server := serve())
    backups = str(tmp_path / "backups")
    with writing(server) as acknowledged:
        assert "no problems" in succeed("check", url)
        backed_up = set(acknowledged)
        succeed("backup", backups, "--from", url)
    assert read_keys(server.uri) >= set(acknowledged) and server.stop() == 0
    restored = serve(location=f"{url}-restored")
    succeed("restore", backups, "--to", restored.uri)
    assert read_keys(restored.uri) >= backed_up

    options = {name.lower(): value for name, value in services.s3_environment(minio.port).items()}
    bucket = obstore.store.from_url(url, config=options, client_options={"allow_http": True})  # type: ignore[call-overload]
    bucket.delete(next(entry["path"] for entry in bucket.list().collect() if "/vector-" in entry["path"]))
    listing = bucket.list().collect()
    assert "/vector-" in elanus("check", url).stdout
    assert "step:" in elanus("repair", url, "--dry-run").stdout
    succeed("backup", backups, "--from", url)
    assert bucket.list().collect() == listing
    succeed("repair", url, "--yes", "--from-backup", backups)
    assert read_keys(serve(cache="empty").uri) >= set(acknowledged)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("suffix", ["", "-cluster"], ids=["in_place", "copied"])
def test_promote(serve: Serve, url: str, suffix: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    etcd = services.start_etcd(tmp_path)
    request.addfinalizer(etcd.kill)
    fill(server := serve())
    target = ("--store", url + suffix, "--meta", f"etcd://127.0.0.1:{etcd.port}/cluster")
    succeed("promote", url, *target, "--set", f"cluster.cache={tmp_path}/cache")
    assert server.process.wait(WAIT_S_MAX) == EXIT_REPLACED
    with pytest.raises(StartRefusedError, match="was moved"):
        serve()
    if suffix:
        with pytest.raises(StartRefusedError, match="a cluster's object store"):
            serve(location=url + suffix)
    else:
        again = elanus("promote", url, "--store", url, "--meta", f"etcd://127.0.0.1:{etcd.port}/other")
        assert "belongs to a cluster already" in again.stderr
    with cluster(tmp_path / "cluster", *target) as address:
        assert read_keys(f"http://{address}") == set(range(100))


NAMES_NO_RESOURCE = (
    *("server.host", "access.oidc_audience", "access.oidc_user_claim", "access.oidc_roles_claim", "access.oidc_roles"),
    *("access.oidc_required_claims", "access.oidc_principal_claim", "audit.classes", "memory.limit", "models.allowed"),
    *("log.skip_records", "cluster.host", "cluster.advertise", "cluster.labels", "cluster.tls_name"),
)
"""Every other text setting, apart from rates and choices, names a file or a URL."""


def test_start_with_a_wrong_setting_leaves_the_healthy_server_serving(serve: Serve, tmp_path: Path) -> None:
    healthy = serve()
    fill(healthy)
    (tmp_path / "file").touch()
    missing = str(tmp_path / "file" / "missing")  # Nor can it be created.
    pair = certificates.Authority(tmp_path).issue("server")
    tls = {"certificate": pair.certificate, "key": pair.key, "authority": pair.certificate}
    oidc = ["--access", "--set=access.oidc_issuer=https://127.0.0.1:1", "--set=access.oidc_audience=elanus"]
    mistakes = [
        ["--access", "--set=access.oidc_audience=elanus"],
        ["--access", "--reset-root-password"],
        ["--access", "--host=0.0.0.0"],
        ["--set=audit.classes=all"],
        ["--set=log.pchannel_count=1"],
        [*oidc, "--set=access.oidc_roles=admin"],
    ]
    for setting in settings.describe():
        section, _, leaf = setting.name.partition(".")
        if not setting.kind.startswith("text") or section in ("quotas", "index") or setting.name in NAMES_NO_RESOURCE:
            continue
        is_file = leaf.endswith(("file", "path", "cache")) or leaf.startswith("tls_")
        flags = oidc if leaf.startswith("oidc_") else []
        if leaf.startswith("tls_"):
            flags = [f"--set={section}.tls_{part}={path}" for part, path in tls.items()]
        option = {"storage.data": "--data", "cluster.cache": "--cache"}.get(setting.name, f"--set={setting.name}")
        mistakes.append([*flags, f"{option}={missing if is_file else 'https://[no url'}"])
    assert len(mistakes) > 25
    for flags in mistakes:
        with pytest.raises(StartRefusedError) as refusal:
            serve(*flags)
        assert "Traceback" not in str(refusal.value), flags
        assert read_keys(healthy.uri) == set(range(100)), flags


def test_secured_store_is_not_taken_over_without_access_control(serve: Serve) -> None:
    secured = serve("--access")
    with pytest.raises(StartRefusedError, match="--access false"):
        serve()
    with closing(MilvusClient(secured.uri, token="root:Milvus")) as client:
        client.create_collection("docs", 2)
    assert read_keys(serve("--access", "false").uri) == set()


def test_first_start_with_access_control_does_not_take_over_without_a_password(
    serve: Serve, url: str, tmp_path: Path
) -> None:
    healthy = serve()
    fill(healthy)
    refused = elanus("serve", "--data", url, "--cache", str(tmp_path / "cache"), "--port", "0", "--access")
    assert refused.returncode == 2 and "ELANUS_ROOT_PASSWORD" in refused.stderr
    assert read_keys(healthy.uri) == set(range(100))


def test_status_names_a_bucket_that_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def list_unfit() -> list[str]:
        warnings = post(server.uri, "status")["warnings"]
        return [warning["message"] for warning in warnings if warning["kind"] == "node_unfit"]

    with slow_s3.slow_s3() as bucket:
        for name, value in services.s3_environment(bucket.server_port).items():
            monkeypatch.setenv(name, value)
        flags = ("--cache", str(tmp_path), "--metrics-port", "0", "--set", "cluster.lease_s=1")
        server = LocalServer(f"s3://{slow_s3.BUCKET}/p", *flags)
        try:
            server.wait_ready()
            bucket.refusal = lambda _: (400, "ExpiredToken")
            (message,) = wait_until(list_unfit, pause_s=0.5)
            # Reads and writes both fail. If a write was under way, its check may be the first to.
            cause = re.match("the server has been unfit since .*: it cannot (read|write) .*ExpiredToken", message)
            assert cause is not None, message
            assert post(server.uri, "status")["health"] == "degraded"
            assert Scrape(server.announcement).sum("elanus_node_unfit_seconds", evicted="false") > 0
            bucket.refusal = lambda _: None
            wait_until(lambda: not list_unfit(), pause_s=0.5)
        finally:
            server.kill()


def test_readiness_follows_the_claim_but_no_supervisor_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dockerfile = (Path(__file__).parents[3] / "deploy" / "Dockerfile").read_text().replace("\\\n", "")
    health_check = json.loads(re.search(r"HEALTHCHECK .* CMD (.*)", dockerfile)[1])[2]

    def wait_for_status(status: int) -> None:
        wait_until(lambda: urllib3.request("GET", f"http://{probes}/healthz", retries=False).status == status)

    with slow_s3.slow_s3() as bucket:
        for name, value in services.s3_environment(bucket.server_port).items():
            monkeypatch.setenv(name, value)
        server = LocalServer(f"s3://{slow_s3.BUCKET}/p", "--cache", str(tmp_path), "--metrics-port", "0")
        try:
            probes = f"127.0.0.1:{server.wait_ready().announcement.rpartition(' ')[2]}"
            for refusal in ((400, "ExpiredToken"), (404, "404 page not found")):
                bucket.refusal = lambda _, refusal=refusal: refusal
                wait_for_status(503)
                assert urllib3.request("GET", f"http://{probes}/livez").status == 200
                subprocess.run([sys.executable, "-c", health_check.replace("127.0.0.1:9091", probes)], check=True)
                bucket.refusal = lambda _: None
                wait_for_status(200)
            assert "ExpiredToken" in server.errors()
        finally:
            server.kill()
