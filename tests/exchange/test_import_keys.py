"""`elanus import` replaces rows with automatic keys only on request, and a failure of it loses none."""

from __future__ import annotations

import csv
import itertools
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from pymilvus import MilvusClient, MilvusException
from tools.tiny_models import write_lookup

from elanus.app.cli import main
from elanus.exchange.client import MilvusServer
from elanus.exchange.copying import copy_collection
from elanus.exchange.export_origin import METADATA_KEY
from elanus.model.automatic_keys import KEYS_END
from elanus.wire.proto.messages import messages
from elanus.wire.proto.own_options import LONG_KEYS, ON
from tests.exchange.test_commands import fails, run
from tests.support.servers import LocalServer

pytestmark = [pytest.mark.slow, pytest.mark.extended]


def create(client: MilvusClient, name: str, *, auto_id: bool = True) -> None:
    client.drop_collection(name)
    client.create_collection(name, dimension=2, auto_id=auto_id, consistency_level="Strong")
    rows = [{"vector": [1, key], "text": name} | ({} if auto_id else {"id": key}) for key in range(3)]
    client.insert(name, rows)


def texts_of(client: MilvusClient, name: str = "target") -> dict[int, str]:
    rows = client.query(name, "id >= 0", ["text"], consistency_level="Strong")
    assert client.query(name, "", ["count(*)"], consistency_level="Strong")[0]["count(*)"] == len(rows)
    return {row["id"]: row["text"] for row in rows}


class Commands:
    """Exports from a server, and imports into its collection `target`."""

    def __init__(self, uri: str, directory: Path, capsys: Any, *flags: str) -> None:
        self._uri, self._directory, self._capsys, self._flags = uri, directory, capsys, flags

    def export(self, name: str, ending: str = "parquet") -> str:
        path = str(self._directory / f"{name}.{ending}")
        run(self._capsys, "export", name, path, "--from", self._uri, *self._flags)
        return path

    def words(self, path: str, *flags: str) -> tuple[str, ...]:
        return "import", path, "--to", self._uri, "--into", "target", "--yes", "--no-wait", *self._flags, *flags

    def load(self, path: str, *flags: str) -> str:
        return run(self._capsys, *self.words(path, *flags))[0]

    def refuse(self, path: str, *flags: str) -> str:
        return fails(self._capsys, *self.words(path, *flags))


@pytest.fixture
def commands(server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: Any) -> Commands:
    create(client, "target")
    return Commands(server.uri, tmp_path, capsys)


def as_of_earlier_release(path: str) -> str:
    pq.write_table(pq.read_table(path).replace_schema_metadata({METADATA_KEY: '{"embeddings":{}}'}), path)
    return path


def test_keys_of_other_tables_replace_nothing(commands: Commands, client: MilvusClient, tmp_path: Path) -> None:
    create(client, "own", auto_id=False)
    with open(foreign := tmp_path / "foreign.csv", "w", encoding="utf-8-sig", newline="") as file:
        writer = csv.writer(file, quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")
        writer.writerows([("id", "vector", "text"), *((key, "[1, 2]", "csv") for key in range(3))])
    paths = [str(foreign), as_of_earlier_release(commands.export("own", "old.parquet")), commands.export("own")]
    for number, path in enumerate(paths * 2, 2):
        assert "keys in id are not kept" in commands.load(path)
        assert len(texts_of(client)) == 3 * number


@pytest.mark.parametrize("ending", ["parquet", "old.parquet", "csv"])
def test_export_stops_at_a_stored_key(commands: Commands, client: MilvusClient, ending: str) -> None:
    before, path = texts_of(client), commands.export("target", ending)
    if ending == "old.parquet":
        as_of_earlier_release(path)
    for prepare in (client.release_collection, client.load_collection):
        prepare("target")
        error = commands.refuse(path)
        assert "--keep-keys" in error and "--new-keys" in error
    commands.load(path, "--keep-keys")
    assert texts_of(client) == before
    commands.load(path, "--new-keys")
    assert len(texts_of(client)) == 6 and texts_of(client).items() >= before.items()


def test_kept_key_replaces_its_row_in_any_partition(commands: Commands, client: MilvusClient) -> None:
    client.create_partition("target", "other")
    client.insert("target", [{"vector": [1, 1], "text": "elsewhere"}], partition_name="other")
    before, description = texts_of(client), client.describe_collection("target")
    commands.load(commands.export("target"), "--keep-keys")
    assert texts_of(client) == before and client.describe_collection("target") == description


def test_import_says_how_many_rows_it_replaces(commands: Commands, client: MilvusClient) -> None:
    before, path = texts_of(client), commands.export("target")
    client.delete("target", ids=[min(before)])
    printed = commands.load(path, "--dry-run", "--keep-keys")
    assert "replaces 2 stored rows" in printed and "--new-keys" in printed
    client.release_collection("target")
    client.create_partition("target", "other")
    assert "cannot be counted" in commands.load(path, "--keep-keys")
    client.load_partitions("target", ["other"])
    assert "cannot be counted" in commands.load(path, "--keep-keys")
    client.load_collection("target")
    assert texts_of(client) == before
    pq.write_table(pq.read_table(path).drop_columns("vector"), path)
    assert "vector" in commands.refuse(path, "--keep-keys")


@contextmanager
def allowing_keys(client: MilvusClient) -> Iterator[None]:
    client.alter_collection_properties("target", {"allow_insert_auto_id": "true"})
    yield
    client.drop_collection_properties("target", ["allow_insert_auto_id"])


def test_server_without_the_option_gets_only_inserts(
    commands: Commands, client: MilvusClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(client, "source")
    before, path = texts_of(client), commands.export("source")
    monkeypatch.setattr(MilvusServer, "is_elanus", lambda _: False)
    assert "allow_insert_auto_id" in commands.refuse(path, "--keep-keys")
    with allowing_keys(client):
        assert "no row can be replaced" in commands.load(path)
    assert texts_of(client) == before | texts_of(client, "source")
    client.delete("target", ids=list(texts_of(client, "source")))
    assert "the keys cannot be kept" in commands.load(path)
    assert len(texts_of(client)) == 6


def test_keeping_keys_needs_the_privilege_or_the_property(tmp_path: Path, capsys: Any) -> None:
    server = LocalServer(tmp_path / "data", "--set", "access.enabled=true").wait_ready()
    try:
        with closing(MilvusClient(server.uri, token="root:Milvus")) as root:
            create(root, "target")
            root.create_user("ada", "secret-word")
            root.create_role("writer")
            root.grant_role("ada", "writer")
            for privilege in ("Insert", "Delete", "Query", "Flush", "IndexDetail", "GetStatistics"):
                root.grant_privilege_v2("writer", privilege, "target")
            root.grant_privilege_v2("writer", "DescribeCollection", "*")
            commands = Commands(server.uri, tmp_path, capsys, "--token", "ada:secret-word")
            before, path = texts_of(root), commands.export("target")
            assert "may not alter" in commands.refuse(path, "--keep-keys")
            with allowing_keys(root):
                commands.load(path)
            root.grant_privilege_v2("writer", "CreateCollection", "*")
            commands.load(path, "--keep-keys")
            assert texts_of(root) == before
            root.revoke_privilege_v2("writer", "CreateCollection", "*")
            assert "--new-keys" in commands.refuse(path)
            commands.load(path, "--new-keys")
            assert len(texts_of(root)) == 6
    finally:
        server.kill()


@pytest.mark.parametrize("has_long_keys", [False, True])
def test_copy_draws_from_the_range_of_its_source(client: MilvusClient, has_long_keys: bool) -> None:
    create(client, "template")
    server, describe = MilvusServer(client), messages().DescribeCollectionRequest(collection_name="template")
    reply = server.call("DescribeCollection", describe.SerializeToString())
    schema = messages().DescribeCollectionResponse.FromString(reply).schema
    schema.name = source = f"source_{has_long_keys}"
    request = messages().CreateCollectionRequest(collection_name=source, schema=schema.SerializeToString())
    if has_long_keys:
        request.base.properties[LONG_KEYS] = ON
    server.call("CreateCollection", request.SerializeToString())
    copy_collection(client, client, source, f"copy_of_{source}", lambda _: None)
    (key,) = client.insert(f"copy_of_{source}", [{"vector": [1, 2]}])["ids"]
    assert (key >= KEYS_END) == has_long_keys


# --- failures -------------------------------------------------------------------------------------------------------
CLIENT_CALLS = [name for name in dir(MilvusClient) if not name.startswith("_") and name != "close"]


def fail_at_each_call(
    words: tuple[str, ...], prepare: Callable[[], None], *, is_refused: bool = False
) -> Iterator[None]:
    """Run the command so that its first call and all later ones fail, then its second, and so on. Yield after each."""

    def failing(call: Callable[..., Any], is_allowed: Callable[[], bool]) -> Callable[..., Any]:
        def run_call(*arguments: Any, **keywords: Any) -> Any:
            if not is_allowed():
                raise MilvusException(9, "an injected failure")
            return call(*arguments, **keywords)

        return run_call

    for allowed_count in itertools.count():
        prepare()
        permits = iter([True] * allowed_count)
        with pytest.MonkeyPatch.context() as patch:
            for owner, name in [(MilvusServer, "call"), *((MilvusClient, name) for name in CLIENT_CALLS)]:
                if type(vars(owner).get(name)).__name__ == "function":
                    patch.setattr(owner, name, failing(getattr(owner, name), lambda it=permits: next(it, False)))
            try:
                main(words)
                break
            except SystemExit:
                pass
        yield
        if is_refused and next(permits, False):  # No failure was injected, and the command has ended by itself.
            break
        assert allowed_count < 500, f"the command fails without an injected failure: {words}"
    assert allowed_count > 3


@pytest.mark.parametrize("keys", ["own", "automatic", "new"])
def test_failed_table_import_loses_no_row(commands: Commands, client: MilvusClient, keys: str) -> None:
    create(client, "target", auto_id=keys != "own")
    before, properties = texts_of(client), client.describe_collection("target")["properties"]
    words = commands.words(
        commands.export("target"), *{"own": [], "automatic": ["--keep-keys"], "new": ["--new-keys"]}[keys]
    )
    for _ in fail_at_each_call(words, lambda: None):
        assert texts_of(client).items() >= before.items()
        assert client.describe_collection("target")["properties"] == properties


@pytest.mark.soak
def test_failed_store_copy_loses_no_row(server: LocalServer, tmp_path: Path) -> None:
    other = LocalServer(tmp_path / "data").wait_ready()
    try:
        with closing(MilvusClient(other.uri)) as source, closing(MilvusClient(server.uri)) as target:
            for client in (source, target):
                create(client, "target")
            create(source, "added")
            before = texts_of(target)
            words = ("import", other.uri, "--to", server.uri, "--yes")
            # The copy of `target` is refused, since the two collections differ.
            for _ in fail_at_each_call(words, lambda: target.drop_collection("added"), is_refused=True):
                assert texts_of(target) == before and len(texts_of(source, "added")) == 3
    finally:
        other.kill()


def test_failed_folder_import_leaves_each_passage_or_its_replacement(
    server: LocalServer, client: MilvusClient, tmp_path: Path
) -> None:
    (model := tmp_path / "model").mkdir()
    write_lookup(model)
    (folder := tmp_path / "failing").mkdir()
    words = ("import", str(folder), "--to", server.uri, "--model", str(model), "--yes", "--no-wait")
    (folder / "owl.md").write_text("The owl hunts at night.")

    def edit_a_document() -> None:
        (folder / "kite.md").write_text("The kite eats mice.")
        main(words)
        (folder / "kite.md").write_text("The kite eats frogs.")

    for _ in fail_at_each_call(words, edit_a_document):
        rows = client.query("failing", "", ["path"], limit=9, consistency_level="Strong")
        assert {row["path"] for row in rows} == {"owl.md", "kite.md"}
