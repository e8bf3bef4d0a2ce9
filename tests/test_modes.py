"""A collection's life, with a restart, in each mode that needs no system package. A cluster needs etcd."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

import elanus
from tests.support import services
from tests.support.platforms import needs_linux
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow

Serve = Callable[..., LocalServer]
ONLY_LINUX = needs_linux("only Linux spreads a port over processes")


def write(location: str | Path) -> None:
    """Leave a sealed row, a deleted one and a growing one."""
    with closing(elanus.connect(location)) as client:
        client.create_collection("points", dimension=2, metric_type="L2")
        client.insert("points", [{"id": key, "vector": [key, 0]} for key in (1, 2)])
        client.flush("points")
        client.insert("points", [{"id": 3, "vector": [3, 0]}])
        client.delete("points", [2])


def search(location: str | Path) -> list[int]:
    with closing(elanus.connect(location)) as client:
        client.load_collection("points")
        return [hit["id"] for hit in client.search("points", [[4, 0]], consistency_level="Strong")[0]]


def test_embedded(tmp_path: Path) -> None:
    try:
        write(tmp_path)
        assert elanus.stop(tmp_path)
        assert search(tmp_path) == [3, 1]
    finally:
        elanus.stop(tmp_path)


@pytest.mark.parametrize("flag", ["--processes=1", pytest.param("--processes=2", marks=ONLY_LINUX), "--read-only"])
def test_server(serve: Serve, flag: str) -> None:
    server = serve()
    write(server.uri)
    server.kill()
    assert search(serve(flag).uri) == [3, 1]


def test_server_in_a_bucket(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    bucket = services.start_moto(tmp_path)
    request.addfinalizer(bucket.kill)
    for name, value in services.s3_environment(bucket.port).items():
        monkeypatch.setenv(name, value)
    url = f"s3://{services.BUCKET}/store"
    server = serve("--cache", str(tmp_path / "first"), directory=url)
    write(server.uri)
    server.kill()
    assert search(serve("--cache", str(tmp_path / "second"), directory=url).uri) == [3, 1]
