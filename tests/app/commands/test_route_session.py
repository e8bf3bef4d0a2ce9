"""Commands that only post to routes import little, connect as pymilvus does, and suggest names."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from pymilvus import DataType

import elanus
from elanus.app.cli import main
from elanus.app.commands import route_session
from elanus.app.server_location import parse_client_uri
from elanus.client.endpoint import Endpoint, TlsSettings
from elanus.exchange.client import MilvusServer
from tests.support.servers import LocalServer
from tests.support.services import free_port

pytestmark = pytest.mark.slow

ROOT = "root:Milvus"
READER = "reader:a-password"
RUN_COMMANDS = """
import sys
from elanus.app.cli import main, parser
parser()
assert not {"asyncio", "elanus.app.commands.connection"} & sys.modules.keys()
for line in sys.argv[2:]:
    try:
        main([*line.split(), "--from", sys.argv[1]])
    except SystemExit:
        assert "flims" in line, line
    heavy = {"numpy", "pymilvus", "pyarrow", "grpc"} & sys.modules.keys()
    assert not heavy, (line, heavy)
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    server = LocalServer(tmp_path_factory.mktemp("store"), "--access")
    try:
        with closing(elanus.connect(server.wait_ready().uri, token=ROOT)) as client:
            for name in ("films", "films_secret"):
                client.create_collection(name, dimension=2, enable_dynamic_field=False)
            client.insert("films", [{"id": 1, "vector": [1, 2]}])
            client.create_database("other")
            client.create_user(*READER.split(":"))
            client.create_role("readers")
            client.grant_privilege_v2("readers", "CollectionReadOnly", "films", "default")
            client.grant_role("reader", "readers")
        yield server
    finally:
        server.kill()


def run_without_heavy_imports(store: str, *lines: str) -> None:
    done = subprocess.run([sys.executable, "-c", RUN_COMMANDS, store, *lines], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_commands_on_a_server_import_no_heavy_library(server: LocalServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_TOKEN", ROOT)
    reads = ("search films --like 1", "query films", "query flims", "explain films", "why-not films 1 --vector [1,2]")
    others = ("status", "jobs", "history", "keys list", "leases films", "fork films copy", "erase copy --yes")
    run_without_heavy_imports(server.uri, *reads, *others)


def test_commands_on_a_directory_import_no_heavy_library(tmp_path: Path) -> None:
    try:
        with closing(elanus.connect(tmp_path)) as client:
            client.create_collection("films", dimension=2)
            run_without_heavy_imports(str(tmp_path), "search films --vector [1,2]", "status")
        elanus.stop(tmp_path)
        with closing(elanus.connect(tmp_path, read_only=True)):
            run_without_heavy_imports(tmp_path.as_uri(), "query films")
    finally:
        elanus.stop(tmp_path)


@pytest.mark.parametrize(
    ("uri", "endpoint"),
    [
        ("tcp://host", Endpoint("host:19530")),
        ("http://:7", Endpoint("localhost:7")),
        ("https://[::1]", Endpoint("[::1]:443", tls=TlsSettings())),
        ("https://a:b@host:7/shop", Endpoint("host:7", "shop", "YTpi", TlsSettings())),
        ("unix:/run/socket", Endpoint("unix:/run/socket")),
    ],
)
def test_uris_mean_what_they_do_to_pymilvus(uri: str, endpoint: Endpoint) -> None:
    assert parse_client_uri(uri, "", "") == endpoint
    overridden = parse_client_uri(uri, "c:d", "other")
    assert (overridden.authorization, overridden.database) == ("Yzpk", "other")


def test_an_unreachable_server_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["jobs", "--from", f"http://127.0.0.1:{free_port()}"])
    assert "cannot connect to 127.0.0.1" in capsys.readouterr().err


def test_a_silent_server_is_given_up(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(route_session, "CONNECT_S_MAX", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as listener, pytest.raises(SystemExit, match="2"):
        main(["jobs", "--from", f"tcp://127.0.0.1:{listener.getsockname()[1]}"])
    assert "timed out; is the server running?" in capsys.readouterr().err


def test_a_wrong_password_gets_advice(server: LocalServer, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["jobs", "--from", server.uri, "--token", "nobody:wrong"])
    assert "auth check failure, please check username and password" in capsys.readouterr().err


def test_the_schema_has_the_fields_that_grpc_describes(server: LocalServer) -> None:
    with closing(elanus.connect(server.uri, token=ROOT, db_name="other")) as client:
        schema = client.create_schema(enable_dynamic_field=True)
        schema.add_field("key", DataType.INT64, is_primary=True, auto_id=True)
        schema.add_field("sparse", DataType.SPARSE_FLOAT_VECTOR)
        struct = client.create_struct_field_schema()
        struct.add_field("size", DataType.INT32)
        struct.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
        schema.add_field("parts", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=struct, max_capacity=4)
        client.create_collection("mixed", schema=schema)
        expected, _ = MilvusServer(client).describe("mixed")
    described = route_session.RouteSession(parse_client_uri(server.uri, ROOT, "other")).describe("mixed")
    for name in ("name", "data_type", "is_primary", "auto_id"):
        assert [getattr(field, name) for field in described.fields] == [
            getattr(field, name) for field in expected.fields
        ]


@pytest.mark.parametrize(
    ("token", "line", "ending"),
    [
        (ROOT, "query films_se", "did you mean films_secret or films?"),
        (READER, "query films_se", "did you mean films?"),
        (READER, "query zzz", "the collections are films"),
        (READER, "erase films --yes", "database"),
        (READER, "query films --columns ID", "did you mean id?"),
        (READER, "query films --filter idd>0", "did you mean id?"),
        (READER, "search films --like 1 --field vektor", "did you mean vector?"),
        (ROOT, "query films --database othr", "did you mean other?"),
        (ROOT, "export flims out.csv", "did you mean films?"),
    ],
)
def test_a_wrong_name_gets_the_nearest_visible_ones(
    server: LocalServer, token: str, line: str, ending: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main([*line.split(), "--from", f"http://{token}@{server.address}"])
    assert capsys.readouterr().err.endswith(f"{ending}\n")


def test_jobs_are_filtered_by_database(server: LocalServer, capsys: pytest.CaptureFixture[str]) -> None:
    store = ("--from", server.uri, "--token", ROOT)
    main(["fork", "films", "branch", *store])
    for database, is_listed in (("", True), ("default", True), ("other", False)):
        capsys.readouterr()
        main(["jobs", "--json", "--database", database, *store])
        assert bool(json.loads(capsys.readouterr().out)["jobs"]) == is_listed
