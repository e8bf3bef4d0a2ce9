"""TLS on both server transports with pymilvus and curl, and certificate reloading."""

from __future__ import annotations

import asyncio
import json
import shutil
import ssl
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pymilvus import MilvusClient, MilvusException

from elanus.base.runtime.system import real_runtime
from elanus.model.caller import Caller
from elanus.wire.dispatch import RpcDispatcher
from elanus.wire.serving.certificates import CertificateError, CertificateFiles, Certificates, ends_ms
from tests.support.certificates import Authority, Pair
from tests.wire.wire_serving import SERVERS, serving


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ours"))


@pytest.fixture(scope="module")
def reader(authority: Authority) -> Pair:
    return authority.issue("reader", "/O=Acme, Inc./CN=reader")


@pytest.fixture
def made(authority: Authority) -> Callable[..., Certificates]:
    """Return a factory of server certificates, for one-way or mutual TLS."""

    def make(*, is_mutual: bool) -> Certificates:
        server = authority.issue("server")
        request = str(authority.certificate) if is_mutual else ""
        return Certificates(real_runtime(lambda *_: None), CertificateFiles(*map(str, server), request))

    return make


def connect(address: str, **options: Any) -> MilvusClient:
    return MilvusClient(address, dedicated=True, **options)


@pytest.mark.parametrize("kind", SERVERS)
def test_pymilvus_with_one_way_tls(kind: str, made: Callable[..., Certificates], authority: Authority) -> None:
    trusting = {"secure": True, "server_pem_path": str(authority.certificate)}
    with serving(kind=kind, certificates=made(is_mutual=False)) as served:
        for uri, name in ((f"https://localhost:{served.port}", ""), (f"https://127.0.0.1:{served.port}", "localhost")):
            client = connect(uri, server_name=name, **trusting)
            assert client.list_collections() == []
            client.close()
        with pytest.raises(MilvusException, match="Fail connecting"):
            connect(served.uri)


@pytest.mark.parametrize("kind", SERVERS)
def test_pymilvus_with_mutual_tls(
    kind: str,
    made: Callable[..., Certificates],
    authority: Authority,
    reader: Pair,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    callers: list[Caller] = []
    response = RpcDispatcher.handle_bytes

    async def request(calls: RpcDispatcher, name: str, data: bytes, caller: Caller) -> bytes | None:
        callers.append(caller)
        return await response(calls, name, data, caller)

    monkeypatch.setattr(RpcDispatcher, "handle_bytes", request)
    own = {"client_pem_path": str(reader.certificate), "client_key_path": str(reader.key)}
    with serving(kind=kind, certificates=made(is_mutual=True)) as served:
        client = connect(f"https://localhost:{served.port}", ca_pem_path=str(authority.certificate), **own)
        assert client.list_collections() == []
        client.close()
        assert {caller.certificate for caller in callers} == {r"CN=reader,O=Acme\, Inc."}
        with pytest.raises(MilvusException, match="Fail connecting"):
            connect(f"https://localhost:{served.port}", server_pem_path=str(authority.certificate))


@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
@pytest.mark.parametrize("version", ["1.1", "2"])
def test_curl(version: str, made: Callable[..., Certificates], authority: Authority, reader: Pair) -> None:
    with serving(certificates=made(is_mutual=True)) as served:

        def call(scheme: str, *words: str) -> subprocess.CompletedProcess[str]:
            url = f"{scheme}://localhost:{served.port}/v2/vectordb/collections/list"
            command = ["curl", "-sS", f"--http{version}", "--noproxy", "*", "-m", "10", "-d", "{}", url, *words]
            return subprocess.run(command, capture_output=True, text=True)

        trusting = ("--cacert", str(authority.certificate))
        message = call(
            "https", *trusting, "--cert", str(reader.certificate), "--key", str(reader.key), "-w", " %{http_version}"
        )
        response, _, spoken = message.stdout.rpartition(" ")
        assert (json.loads(response), spoken) == ({"code": 0, "data": []}, version), message
        assert "certificate required" in call("https", *trusting).stderr
        assert "use https://" in call("http").stdout


# --- files ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("days", [1, 5000, 20_000])
def test_certificate_expiry_is_parsed(authority: Authority, days: int) -> None:
    """From 2050 on, certificates use another time encoding."""
    pair = authority.issue(f"lasting-{days}", days=days)
    message = subprocess.run(
        ["openssl", "x509", "-enddate", "-noout", "-in", pair.certificate], capture_output=True, text=True, check=True
    ).stdout.strip()
    end_ms = ssl.cert_time_to_seconds(message.removeprefix("notAfter=")) * 1000
    assert ends_ms(pair.certificate.read_bytes()) == end_ms
    longer = authority.issue("longer", days=days + 1)
    assert ends_ms(longer.certificate.read_bytes() + pair.certificate.read_bytes()) == end_ms


def test_valid_new_pair_is_loaded_and_broken_one_ignored(
    made: Callable[..., Certificates], authority: Authority
) -> None:
    certificates = made(is_mutual=False)
    first = certificates.current

    async def scenario() -> None:
        assert not await certificates.refresh()
        pair = authority.issue("server", days=2)
        assert await certificates.refresh()
        second = certificates.current
        assert second.ends_ms < first.ends_ms
        whole = pair.certificate.read_bytes()
        other_name = whole.replace(b"CERTIFICATE", b"X509 CERTIFICATE")  # OpenSSL accepts this label too
        for broken in (authority.certificate.read_bytes(), other_name, b"nothing of the kind", b""):
            pair.certificate.write_bytes(broken)
            with pytest.raises(CertificateError, match=pair.certificate.name):
                await certificates.refresh()
            assert not await certificates.refresh(), "told twice"
            assert certificates.current is second
        pair.certificate.unlink()
        assert not await certificates.refresh(), "a missing file is as an empty one"
        pair.certificate.write_bytes(whole)
        assert await certificates.refresh()

    asyncio.run(scenario())


def test_encrypted_private_key_is_rejected_without_a_prompt(authority: Authority, tmp_path: Path) -> None:
    pair, locked = authority.issue("locked"), tmp_path / "locked.key"
    words = ["openssl", "ec", "-aes256", "-passout", "pass:secret", "-in", pair.key, "-out", locked]
    subprocess.run(words, check=True, capture_output=True)
    with pytest.raises(CertificateError, match="password"):
        Certificates(real_runtime(lambda *_: None), CertificateFiles(str(pair.certificate), str(locked)))
