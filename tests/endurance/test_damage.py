"""File corruption in a stopped store: the server names the damaged file or returns correct results.

For every file, and several offsets in it, a server starts on a copy with a flipped byte, a truncation or the file
removed. It must refuse to start or quarantine the collection, naming the file; or truncate a torn tail and report it;
or, if the data is no longer needed (flushed WAL, free pages, an older manifest), return exactly the earlier results. A
wrong result, a hang, or an error that names no file is a failure. A torn tail may lose only unacknowledged bytes, after
the last synced frame.
"""

from __future__ import annotations

import contextlib
import random
import re
import shutil
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pymilvus import DataType, MilvusClient

from tests.support.servers import LocalServer, StartRefusedError
from tests.support.waiting import wait_until

SEED = 20261123
DIM = 8
SEALED, LOGGED = 1500, 40
SETTLE_S_MAX = 15.0
NAMED_S = 4.0
"""How long to keep querying a server that has reported the damage."""
FLAGS = ("--set", "compaction.enabled=false", "--log-level", "info")


def vectors() -> np.ndarray:
    return np.random.default_rng(SEED).standard_normal((SEALED + LOGGED, DIM)).astype(np.float32)


@dataclass(frozen=True)
class Store:
    """A stopped store and its expected results."""

    folder: Path
    answers: Any


def make(directory: Path) -> Store:
    """Build a store with sealed and indexed rows, a delete file, unflushed writes, a second collection and an alias."""
    server = LocalServer(directory, *FLAGS).wait_ready()
    client = MilvusClient(server.uri)
    schema = client.create_schema(auto_id=False)
    schema.add_field("pk", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=64)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIM)
    params = client.prepare_index_params()
    params.add_index("vector", index_type="HNSW", metric_type="L2", params={"M": 8, "efConstruction": 64})
    client.create_collection("kept", schema=schema, index_params=params)
    data = [{"pk": at, "text": f"row {at}", "vector": row} for at, row in enumerate(vectors())]
    client.insert("kept", data[:SEALED])
    client.flush("kept")
    wait_until(lambda: not client.describe_index("kept", "vector")["pending_index_rows"])
    client.delete("kept", ids=list(range(100)))
    client.flush("kept")
    client.insert("kept", data[SEALED:])
    client.delete("kept", ids=list(range(100, 120)))
    client.create_collection("empty", dimension=4)
    client.create_alias("kept", "also")
    responses = ask(client)
    client.close()
    assert server.stop() == 0
    return Store(directory, responses)


def ask(client: MilvusClient) -> Any:
    """Return everything that is compared: rows, count, search results and names."""
    strong = {"consistency_level": "Strong", "timeout": 10}
    found = client.query("also", "pk >= 0", output_fields=["*"], limit=16384, **strong)
    rows = sorted((row["pk"], row["text"], tuple(row["vector"])) for row in found)
    count = client.query("kept", "", output_fields=["count(*)"], **strong)[0]["count(*)"]
    hits = client.search("kept", list(vectors()[::300]), limit=3, search_params={"params": {"ef": 100}}, **strong)
    return (
        rows,
        count,
        [[(hit["pk"], round(hit["distance"], 3)) for hit in one] for one in hits],
        sorted(client.list_collections()),
    )


def outcome(directory: Path, store: Store, name: str) -> tuple[str, str]:
    """Start a server on the damaged copy.

    Return the outcome (refused, stopped, error, right or wrong) and the server's output.
    """
    server = LocalServer(directory, *FLAGS)
    try:
        try:
            server.wait_ready()
        except StartRefusedError as error:
            return "refused", str(error.args[1])
        return settled(server, store, name)
    finally:
        server.kill()


def settled(server: LocalServer, store: Store, name: str) -> tuple[str, str]:
    until = time.monotonic() + SETTLE_S_MAX
    last = ""
    client = None
    while time.monotonic() < until:
        if not server.is_alive:
            return "stopped", server.errors()
        try:
            client = client or MilvusClient(server.uri, timeout=5, dedicated=True)
            responses = ask(client)
        except Exception as error:
            last = str(error)
            if tells_of_damage(last + server.errors(), name):
                until = min(until, time.monotonic() + NAMED_S)
            time.sleep(0.1)
            continue
        finally:
            if client is not None and not server.is_alive:
                with contextlib.suppress(Exception):
                    client.close()
        return ("right" if responses == store.answers else "wrong"), server.errors()
    return "error", last + server.errors()


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 0x5A
    path.write_bytes(data)


def damages(path: Path, dice: random.Random) -> dict[str, Callable[[Path], object]]:
    """Return the ways to damage a file, by name."""
    size = path.stat().st_size
    ways: dict[str, Callable[[Path], object]] = {"gone": lambda file: file.unlink()}
    if size:
        positions = {0, size // 2, size - 1, *(dice.randrange(size) for _ in range(3))}
        for at in sorted(positions):
            ways[f"flip at {at}"] = lambda file, at=at: flip(file, at)
        cut = dice.randrange(size)
        ways[f"cut at {cut}"] = lambda file: file.write_bytes(file.read_bytes()[:cut])
        ways["noughts at the end"] = lambda file: file.write_bytes(
            file.read_bytes()[: size // 2] + bytes(size - size // 2)
        )
    return ways


KINDS = {
    "marks": r"^wal/marks\.json$",
    "log": r"^wal/",
    "manifest": r"manifests/",
    "scalars": r"scalars",
    "vectors": r"vector-",
    "index": r"index-",
    "deletes": r"deletes/",
    "snapshot": r"catalog/",
    "catalog": r"^meta",
    "identity": r"^objects/cluster\.object$",
    "reserve": r"^reserve/",
}
NUMEROUS_KINDS = ("manifest", "scalars", "vectors", "deletes")
"""The store has many files of each, of which CI damages one."""


def kind_of(name: str) -> str:
    """Return the kind of a store file."""
    return next((kind for kind, pattern in KINDS.items() if re.search(pattern, name)), name)


def names_the_file(said: str, name: str) -> bool:
    """Return whether the text names the file by path or base name.

    For a WAL file its directory suffices, since the missing data may have been in any of its files.
    """
    if kind_of(name) == "log" and f"/{Path(name).parent}: " in said:
        return True
    stem = Path(name).name.removesuffix(".object")
    return stem in said or name in said or (kind_of(name) == "catalog" and "meta.db" in said)


def tells_of_damage(said: str, name: str) -> bool:
    """Return whether the text names the file and describes the damage."""
    words = ("damaged", "is gone", "is missing", "not found", "bytes instead")
    return names_the_file(said, name) and any(word in said for word in words)


def try_damage(store: Store, name: str, way: str, damage: Callable[[Path], object], copy: Path) -> tuple[str, str]:
    """Damage a copy and start a server on it. Return the outcome and, if it is a failure, the reason."""
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(store.folder, copy)
    damage(copy / name)
    came, output = outcome(copy, store, name)
    case = f"{name}, {way}"
    if came in ("refused", "stopped", "error") and not names_the_file(output, name):
        return came, f"{case}: {came}, but the file is not named: {output[-600:]}"
    if came == "error" and not tells_of_damage(output, name):
        return came, f"{case}: neither answers nor ends: {output[-600:]}"
    if came == "wrong":
        return came, f"{case}: WRONG answers; {output[-600:]}"
    return came, ""


def files(store: Store) -> list[str]:
    return sorted(str(path.relative_to(store.folder)) for path in store.folder.rglob("*") if path.is_file())


def drill(store: Store, cases: list[tuple[str, str, Callable[[Path], object]]], copy: Path) -> None:
    table: dict[str, Counter[str]] = {}
    faults = []
    for name, way, damage in cases:
        came, fault = try_damage(store, name, way, damage, copy)
        table.setdefault(kind_of(name), Counter())[came] += 1
        faults += [fault] if fault else []
    print(f"\ndamage drill: {len(cases)} cases", {kind: dict(came) for kind, came in table.items()})
    assert not faults, f"{len(faults)} faults:\n" + "\n".join(faults[:12])


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Store:
    return make(tmp_path_factory.mktemp("damage") / "store")


@pytest.mark.extended
def test_one_flip_in_each_kind_of_file(store: Store, tmp_path: Path) -> None:
    by_kind: dict[str, str] = {}
    for name in files(store):
        newest = by_kind.get(kind_of(name))
        if newest is None or (store.folder / name).stat().st_size > (store.folder / newest).stat().st_size:
            by_kind[kind_of(name)] = name
    cases = [
        (name, "flip in the middle", lambda file: flip(file, file.stat().st_size // 2))
        for kind, name in by_kind.items()
        if kind in ("log", "manifest", "scalars", "vectors", "index", "deletes")
    ]
    drill(store, cases, tmp_path / "copy")


@pytest.mark.extended
def test_zeroed_end_of_a_cleanly_closed_wal_is_refused(tmp_path: Path) -> None:
    """The zeros cover every later sync mark and nothing was flushed, so only `marks.json` shows the loss."""
    server = LocalServer(tmp_path, *FLAGS).wait_ready()
    with contextlib.closing(MilvusClient(server.uri)) as client:
        client.create_collection("kept", dimension=DIM)
        client.insert("kept", [{"id": at, "vector": row} for at, row in enumerate(vectors())])
    assert server.stop() == 0
    path = max(tmp_path.glob("wal/*/*.log"), key=lambda one: one.stat().st_size)
    damages(path, random.Random(SEED))["noughts at the end"](path)
    with pytest.raises(StartRefusedError, match=f"{path.name} is damaged at offset"):
        LocalServer(tmp_path, *FLAGS).wait_ready().kill()


@pytest.mark.extended
@pytest.mark.long
@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=pytest.mark.soak if kind in NUMEROUS_KINDS else ()) for kind in KINDS]
)
def test_every_file_in_several_ways(store: Store, tmp_path: Path, kind: str) -> None:
    dice = random.Random(SEED)
    names = [name for name in files(store) if kind_of(name) == kind]
    # Catalog checkpoints are not read while the catalog exists, so the newest represents them all.
    names = names[-1:] if kind in ("snapshot", "reserve") else names
    cases = [(name, way, damage) for name in names for way, damage in damages(store.folder / name, dice).items()]
    assert cases
    drill(store, cases, tmp_path / "copy")


@pytest.mark.slow
def test_every_file_has_a_known_kind(store: Store) -> None:
    assert {kind_of(name) for name in files(store)} == {*KINDS, "LOCK"}


@pytest.mark.slow
def test_undamaged_store_returns_expected_results(store: Store, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    shutil.copytree(store.folder, copy)
    (copy / "LOCK").write_bytes(b"garbage")
    assert outcome(copy, store, "LOCK")[0] == "right"


@pytest.mark.slow
def test_second_server_on_same_directory_is_rejected(store: Store, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    shutil.copytree(store.folder, copy)
    first = LocalServer(copy, *FLAGS).wait_ready()
    try:
        with pytest.raises(StartRefusedError) as folder_taken:
            LocalServer(copy, *FLAGS).wait_ready()
        assert str(copy) in folder_taken.value.args[1] and str(first.process.pid) in folder_taken.value.args[1]
        port = first.address.rpartition(":")[2]
        with pytest.raises(StartRefusedError) as port_taken:
            LocalServer(tmp_path / "other", "--port", port).wait_ready()
        assert port in port_taken.value.args[1]
        client = MilvusClient(first.uri)
        assert ask(client) == store.answers
        client.close()
    finally:
        first.kill()
