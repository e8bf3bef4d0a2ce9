"""The slow-query log shows nobody but a monitor what row policies hide."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pymilvus import MilvusClient

from elanus.access.authorize import Authorizer
from elanus.access.policy import Grant, Policy, Role, User
from elanus.model.status import SlowQuery, SlowQueryList, SlowQuerySummary
from elanus.wire.rest.monitoring import visible_slow_queries
from tests.access.served import ADA, ROOT, call, serve_books
from tests.row_security.test_served import create
from tests.support.waiting import wait_until


@pytest.mark.extended
def test_a_reader_sees_only_their_own_reads_without_the_shards(tmp_path: Path) -> None:
    with serve_books(tmp_path, "--set", "monitoring.slow_query_s=0") as server:

        def list_entries(token: str, collection: str) -> list[Any]:
            return [
                one for one in call(server, "/elanus/slow_queries", token)["queries"] if one["collection"] == collection
            ]

        with closing(MilvusClient(server.uri, token=ROOT)) as root, closing(MilvusClient(server.uri, token=ADA)) as ada:
            create(root)
            root.grant_privilege_v2("reader", "Query", "*", "default")
            for client in (root, ada):
                for collection in ("c", "books"):
                    client.query(collection, "id > 0", rls_principal="ada")
            wait_until(lambda: len(list_entries(ROOT, "c") + list_entries(ROOT, "books")) == 4, server.errors)
            assert [one["user"] for one in list_entries(ADA, "books")] == ["ada", ""]
            assert all('"passed"' in json.dumps(one) for one in list_entries(ROOT, "c") + list_entries(ADA, "books"))
            for _ in ("it exists", "it is dropped"):
                (own,) = list_entries(ADA, "c")
                assert own["user"] == "ada" and own["profile"] and '"passed"' not in json.dumps(own)
                root.drop_collection("c")


def test_an_entry_of_an_earlier_release_counts_as_protected() -> None:
    grant = Grant(role="reader", object_type="Collection", object_name="*", privilege="Query", database="default")
    ada = User(name="ada", password_hash="x", roles=("reader",))
    privileges = Authorizer(Policy(version=2, users=(ada,), roles=(Role(name="reader"),), grants=(grant,)))
    sent = [
        SlowQuerySummary(
            at_ms=1, method="Query", database="default", collection="c", collection_id="1", user=user, seconds=2
        )
        for user in ("ada", "bo")
    ]
    entries = msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=tuple[SlowQuery, ...])
    visible = visible_slow_queries(privileges, "ada", SlowQueryList(threshold_s=1, queries=entries))
    assert [one.user for one in visible.queries] == ["ada"]
