"""A client from `elanus.connect` calls REST routes with its own credentials, database and TLS settings."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from pymilvus import MilvusClient, MilvusException

import elanus
from tests.support.certificates import Authority
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow
LIST = "/v2/vectordb/collections/list"


def test_an_embedded_store_is_called_in_the_current_database(tmp_path: Path) -> None:
    client = elanus.connect(tmp_path / "db")
    assert isinstance(client, MilvusClient)
    client.create_database("other")
    client.create_collection("first", 2)
    assert client._post(LIST, {}) == ["first"]
    client.use_database("other")
    assert client._post(LIST, {}) == []
    with pytest.raises(MilvusException) as missing:
        client._post("/v2/vectordb/collections/describe", {"collectionName": "first"})
    assert missing.value.code == 100
    with pytest.raises(MilvusException, match="does not serve /nowhere"):
        client._post("/nowhere", {})
    client.close()


def test_a_url_is_called_with_tls_and_the_login(serve: Callable[..., LocalServer], tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    pair = authority.issue("server")
    server = serve(
        "--access",
        *("--tls-certificate", str(pair[0]), "--tls-key", str(pair[1])),
    )
    url = f"https://root:Milvus@localhost:{server.address.rpartition(':')[2]}"
    client = elanus.connect(url, server_pem_path=str(authority.certificate))
    assert client._post(LIST, {}) == []
    client.close()
