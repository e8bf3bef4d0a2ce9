"""Servers and a browser for the console's tests."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

from tests.console.requests import READER, ROOT, rest
from tests.support.servers import LocalServer

if TYPE_CHECKING:
    from playwright.sync_api import Browser

    from tests.console.browser import OpenTab

SAMPLING = ("--set", "monitoring.recall_sample_ratio=1", "--set", "monitoring.recall_time_share=1")


@pytest.fixture(scope="module")
def uri(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A server without access control that measures the recall of as many searches as it can."""
    server = LocalServer(tmp_path_factory.mktemp("console") / "data", *SAMPLING)
    try:
        yield server.wait_ready().uri
        assert "Traceback" not in server.errors()
    finally:
        server.kill()


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A server with the collections `shared` and `secret`. The user `reader` may only search and query `shared`."""
    server = LocalServer(tmp_path_factory.mktemp("console") / "data", "--access")
    try:
        uri = server.wait_ready().uri
        for name in ("shared", "secret"):
            rest(uri, "collections/create", {"collectionName": name, "dimension": 2}, ROOT)
            rows = [{"id": key, "vector": [1, key], "note": f"{name} row {key}"} for key in range(5)]
            rest(uri, "entities/insert", {"collectionName": name, "data": rows}, ROOT)
        rest(uri, "users/create", {"userName": "reader", "password": READER.partition(":")[2]}, ROOT)
        rest(uri, "roles/create", {"roleName": "readers"}, ROOT)
        rest(uri, "users/grant_role", {"userName": "reader", "roleName": "readers"}, ROOT)
        for privilege in ("Search", "Query"):
            grant = {"roleName": "readers", "privilege": privilege, "dbName": "default", "collectionName": "shared"}
            rest(uri, "roles/grant_privilege_v2", grant, ROOT)
        yield uri
    finally:
        server.kill()


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    from tests.console.browser import chromium  # The tests of the routes run without Playwright.

    with chromium() as started:
        yield started


@pytest.fixture
def open_tab(browser: Browser) -> Iterator[OpenTab]:
    """Opens tabs, and fails the test if one has an error in the browser's console."""
    from tests.console.browser import Tab

    tabs: list[Tab] = []

    def create(uri: str, **options: Any) -> Tab:
        tabs.append(Tab(browser, uri, **options))
        return tabs[-1]

    yield create
    for tab in tabs:
        tab.page.context.close()
    assert [error for tab in tabs for error in tab.errors] == []
