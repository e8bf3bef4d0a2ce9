"""Loopback address detection and HTTP proxy exclusions."""

from __future__ import annotations

import pytest

from elanus.base.addresses import bypass_proxy_for_loopback, is_loopback


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "127.1.2.3", "::1", "[::1]"])
def test_loopback_hosts(host: str) -> None:
    assert is_loopback(host)


@pytest.mark.parametrize("host", ["", "0.0.0.0", "::", "10.0.0.1", "[2001:db8::1]", "example.org", "127.0.0.1.example"])
def test_non_loopback_hosts(host: str) -> None:
    assert not is_loopback(host)


def test_existing_no_proxy_entries_are_kept() -> None:
    environment = {"http_proxy": "http://proxy:3128", "NO_PROXY": "corp.example, localhost"}
    bypass_proxy_for_loopback(environment)
    assert environment["no_proxy"] == environment["NO_PROXY"] == "corp.example,localhost,127.0.0.1,::1"
    assert environment["http_proxy"] == "http://proxy:3128"


def test_no_proxy_wildcard_is_unchanged() -> None:
    environment = {"no_proxy": "*"}
    bypass_proxy_for_loopback(environment)
    assert environment["no_proxy"] == "*"
