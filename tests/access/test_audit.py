"""The audit log of a real server: every call has its event, and no event has a secret."""

from __future__ import annotations

import json
from base64 import b64encode
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import grpc
import pytest

import elanus
from elanus.wire.proto.messages import SERVICE
from elanus.wire.rpc_table import CALLS
from elanus.wire.telemetry.audit_events import AuditClass
from tests.access.authorization_cases import request_of
from tests.access.served import ADA, ROOT, call, post, serve_books
from tests.support import servers

pytestmark = pytest.mark.slow

ALL_CLASSES = f"--set=audit.classes={','.join(AuditClass)}"


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "audit.jsonl"


def read_events(log: Path, **fields: str) -> list[dict[str, Any]]:
    events = map(json.loads, log.read_text().splitlines())
    return [event for event in events if fields.items() <= event.items()]


def test_events_name_actor_and_objects_but_no_secret(log: Path) -> None:
    with serve_books(log.parent, f"--set=audit.file={log}", ALL_CLASSES) as server:
        key = call(server, "/elanus/keys/create", userName="ada")
        with closing(elanus.connect(server.uri, token=key["token"])) as client:
            for _ in range(5):
                client.search("books", [[1, 1]], filter="title != 'planted'", rls_principal="kim")
        post(server, "collections/drop", ADA, collectionName="books")
        call(server, "collections/alter_properties", collectionName="books", properties={"api_key": "planted"})
        call(server, "entities/delete", collectionName="books", filter="id == 1 or title == 'planted'")
        call(server, "users/revoke_role", userName="ada", roleName="reader")
        call(server, "users/update_password", userName="ada", password="her password", newPassword="planted")
        for token in (*["leaver:planted"] * 3, "planted", key["token"] + ":"):
            post(server, "collections/list", token)
        assert server.stop() == 0
    assert not any(secret in log.read_text() for secret in ("planted", "her password", "$2b$", key["token"][21:37]))
    sequence = [event["sequence"] for event in read_events(log)]
    assert sequence == list(range(1, len(sequence) + 1))
    searches = read_events(log, call="Search", user="ada", key_id=key["keyId"])
    assert [event["objects"]["rls_principal"] for event in searches] == ["kim"] * 5
    assert [event["objects"] for event in read_events(log, call="OperateUserRole", outcome="ok")] == [
        {"operation": operation, "user": "ada", "role": "reader"} for operation in ("GiveRole", "TakeRole")
    ]
    (denied,) = read_events(log, outcome="denied")
    assert (denied["user"], denied["call"], denied["objects"]["collection"]) == ("ada", "DropCollection", "books")
    (delete,) = read_events(log, call="Delete")
    assert (delete["objects"]["filter"], delete["objects"]["delete_count"]) == ("id == ? or title == ?", 1)
    assert [event.get("repeats") for event in read_events(log, user="leaver")] == [None, 2]


def test_default_log_has_edits_by_filter_one_line_for_a_backup_and_reasons(log: Path) -> None:
    with serve_books(log.parent, f"--set=audit.file={log}") as server:
        for text in ("id in [7, 8]", "id == 9", "id > 1", "title == 'x'"):
            call(server, "entities/delete", collectionName="books", filter=text)
        for is_dry_run in (True, False):
            call(server, "/elanus/update", collectionName="books", filter="id < 9", set={"a": 1}, dryRun=is_dry_run)
        call(server, "/elanus/update", collectionName="books", filter="id in [1]", set={"a": 2})
        backup = servers.elanus("backup", "--from", server.uri, "--token", ROOT, str(log.parent / "backups"))
        assert backup.returncode == 0, backup.stderr
        post(server, "collections/list", "ada:wrong")
        assert server.stop() == 0
    *edits, backed_up = read_events(log, **{"class": "admin"})
    shapes = [(event["call"], event["objects"]["filter"]) for event in edits]
    assert shapes == [("Delete", "id > ?"), ("Delete", "title == ?"), ("Update", "id < ?")]
    assert backed_up["call"] == "take_moment"
    assert [event["reason"] for event in read_events(log, outcome="failed")] == ["wrong_password"]


def test_monitor_sees_collections_on_which_it_has_no_grant(tmp_path: Path) -> None:
    with serve_books(tmp_path) as server:
        call(server, "collections/create", collectionName="other", dimension=2)
        for page in ({}, {"collections": False}, {"descending": True, "limit": 1}):
            status = call(server, "/elanus/status", ADA, **page)
            assert len(status["collections"]) + sum(group["count"] for group in status["unlisted"]) == 1
            assert status["totals"]["collections"] == 1
        grant = {"privilege": "MonitorServer", "collectionName": "*", "dbName": "*"}
        call(server, "roles/grant_privilege_v2", roleName="reader", **grant)
        status = call(server, "/elanus/status", ADA)
        assert [collection["name"] for collection in status["collections"]] == ["books", "other"]
        assert status["totals"]["collections"] == 2
        for page, name in (({"limit": 1}, "books"), ({"offset": 1}, "other"), ({"nameContains": "the"}, "other")):
            status = call(server, "/elanus/status", ADA, **page)
            assert [collection["name"] for collection in status["collections"]] == [name]
            assert status["totals"]["collections"] == 2


@pytest.mark.extended
def test_every_call_ends_with_one_event(log: Path) -> None:
    expected: Counter[tuple[str, str, bool]] = Counter()
    with serve_books(log.parent, f"--set=audit.file={log}", ALL_CLASSES) as server:
        tokens = {user: call(server, "/elanus/keys/create", userName=user)["token"] for user in ("ada", "root")}
        with grpc.insecure_channel(server.address) as channel:
            for user, token in tokens.items():
                for name in CALLS:
                    method = channel.unary_unary(f"/{SERVICE}/{name}")
                    metadata = [("authorization", b64encode(token.encode()).decode())]
                    status = method.future(request_of(name).SerializeToString(), metadata=metadata).code()
                    expected[user, name, status is grpc.StatusCode.PERMISSION_DENIED] += 1
        assert server.stop() == 0
    ends = [
        event
        for event in read_events(log)
        if "key_id" in event and "objects" in event and event["outcome"] != "started"
    ]
    assert Counter((event["user"], event["call"], event["outcome"] == "denied") for event in ends) == expected


def test_access_changes_only_with_a_line_that_survives_a_kill(log: Path) -> None:
    with serve_books(log.parent, f"--set=audit.file={log}") as server:
        blocked = log.with_name("blocked")
        blocked.symlink_to(log.parent)
        blocked.replace(log)
        assert "audit log cannot be written" in post(server, "roles/create", roleName="unlogged")["message"]
        assert "unlogged" not in call(server, "roles/list", ROOT)
        call(server, "collections/drop", collectionName="books")
        assert "audit_log.lost" in server.errors()
        log.unlink()
        call(server, "users/grant_role", userName="ada", roleName="admin")
    (grant,) = read_events(log, outcome="started")
    assert grant["objects"]["role"] == "admin"
    assert not log.stat().st_mode & 0o077
