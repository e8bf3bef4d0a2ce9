"""Whichever private name a later pymilvus renames, the clients read the right database, and warn at most once."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pymilvus
import pytest

from elanus import client as client_package
from tests.support.servers import LocalServer

pytestmark = pytest.mark.extended
TOKEN = "root:Milvus"
PROGRAM = """
import asyncio, json, re, sys, warnings
from importlib.machinery import SourceFileLoader
name, uri, token, directory = sys.argv[1:]
get_code = SourceFileLoader.get_code

def get_renamed_code(loader, module):
    if module.partition(".")[0] == "pymilvus":
        source, count = re.subn(rf"\\b{name}\\b", f"{name}_renamed", loader.get_source(module))
        if count:
            return compile(source, loader.path, "exec")
    return get_code(loader, module)

SourceFileLoader.get_code = get_renamed_code
import elanus, pymilvus

async def search_async():
    client = await elanus.connect_async(uri, token=token, db_name="other")
    found = [(await client.search("notes", [[1, 2]]))[0][0].id for _ in range(2)]
    await client.close()
    return found

with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    client = elanus.connect(uri, token=token, db_name="other")
    keys = [client.search("notes", [[1, 2]])[0][0].id for _ in range(2)]
    keys += [client.get("notes", [1, 2])[0]["id"] for _ in range(2)] + asyncio.run(search_async())
    try:
        keys += elanus.read(client, "notes").read_all()["id"].to_pylist()
    except (pymilvus.MilvusException, TypeError):
        assert not client.is_direct
    if directory:
        embedded = elanus.connect(directory)
        assert embedded.list_collections() == []
        embedded.close()
count = sum("private name" in str(one.message) for one in caught)
print(json.dumps([sorted(set(keys)), client.is_direct, count]))
"""


def private_names() -> list[str]:
    """Return the names with a leading underscore that both pymilvus and Elanus's client mention."""
    ours = "".join(
        Path(client_package.__path__[0], f"{name}.py").read_text("utf-8") for name in ("internals", "results")
    )
    theirs = "".join(file.read_text("utf-8") for file in Path(pymilvus.__path__[0]).glob("*client/*.py"))
    own, used = (set(re.findall(r"\b_[a-z]\w+", text)) for text in (ours, theirs))
    return sorted(own & used)


@pytest.fixture(scope="module")
def uri(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A server with logins. The collection `notes` has the key 1 in the database `other`, and 2 in `default`."""
    server = LocalServer(tmp_path_factory.mktemp("data"), "--access").wait_ready()
    try:
        client = pymilvus.MilvusClient(server.uri, token=TOKEN)
        client.create_database("other")
        for key, database in ((2, "default"), (1, "other")):
            client.use_database(database)
            client.create_collection("notes", 2, consistency_level="Strong")
            client.insert("notes", {"id": key, "vector": [1, 2]})
        yield server.uri
    finally:
        server.kill()


def run_with_renamed(name: str, uri: str, directory: str = "") -> tuple[bool, int]:
    """Return whether the client stayed direct, and the number of warnings."""
    command = [sys.executable, "-c", PROGRAM, name, uri, TOKEN, directory]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert ended.returncode == 0, ended.stderr
    keys, is_direct, warning_count = json.loads(ended.stdout)
    assert keys == [1]
    return is_direct, warning_count


def test_unchanged_pymilvus_is_direct_without_a_warning(uri: str) -> None:
    assert run_with_renamed("_no_such_name", uri) == (True, 0)


@pytest.mark.parametrize("name", ["_generate_call_context", "_authorization_interceptor"])
def test_lost_database_or_login_falls_back_with_one_warning(
    name: str, uri: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", "1")
    assert run_with_renamed(name, uri, str(tmp_path / "store")) == (False, 1)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", private_names())
def test_any_private_name_may_be_renamed(name: str, uri: str) -> None:
    is_direct, warning_count = run_with_renamed(name, uri)
    assert warning_count == 1 or (is_direct and not warning_count)
