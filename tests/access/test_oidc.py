"""OIDC tokens of a local issuer, on a real server and in virtual time."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from pymilvus import DataType, MilvusClient, MilvusException

import elanus
from elanus.app.config.oidc_rules import parse_roles
from elanus.app.config.settings import AccessSettings, SettingsError
from elanus.app.server.oidc import read_oidc_settings
from elanus.base.errors import UnavailableError
from elanus.base.telemetry.events import QUIET
from elanus.model.errors import NotAuthenticatedError
from elanus.testing.harness.standalone import World, play
from elanus.wire.auth.login_failure import LoginFailure
from elanus.wire.auth.oidc import FETCH_INTERVAL_S_MIN, OidcOptions, OidcVerifier
from tests.access.served import ROOT, UNAUTHENTICATED, call, post, serve_books
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow

KEYS = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("first", "second")}


def publish(*key_ids: str) -> str:
    keys = [jwt.algorithms.ECAlgorithm.to_jwk(KEYS[name].public_key(), True) | {"kid": name} for name in key_ids]
    return json.dumps({"keys": keys})


def sign(issuer: str, *, key_id: str = "first", key: Any = None, algorithm: str = "ES256", **changes: Any) -> str:
    claims = {"iss": issuer, "aud": "elanus", "sub": "kim", "exp": 2**33, "tenant": "north"}
    claims |= {"realm": {"roles": ["analysts"]}, **changes}
    present = {name: value for name, value in claims.items() if value is not None}
    secret = KEYS[key_id] if key is None else key
    return jwt.encode(present, jwt.Key.load(secret, algorithm) if secret else secret, algorithm, {"kid": key_id})


@pytest.fixture(scope="module")
def issuer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    site = tmp_path_factory.mktemp("issuer")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site)) as http:
        url = f"http://127.0.0.1:{http.server_port}"
        (site / ".well-known").mkdir()
        (site / ".well-known/openid-configuration").write_text(json.dumps({"issuer": url, "jwks_uri": f"{url}/keys"}))
        (site / "keys").write_text(publish("first"))
        threading.Thread(target=http.serve_forever, args=(0.05,), daemon=True).start()
        yield url
        http.shutdown()


@pytest.fixture(scope="module")
def server(issuer: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    settings = {
        "issuer": issuer,
        "audience": "elanus",
        "roles_claim": "realm.roles",
        "principal_claim": "tenant",
    }
    config = tmp_path_factory.mktemp("config") / "elanus.toml"
    config.write_text('[access.oidc_roles]\nanalysts = "reader"\nops = ["admin"]\n')
    flags = [f"--config={config}", *(f"--set=access.oidc_{name}={value}" for name, value in settings.items())]
    with serve_books(tmp_path_factory.mktemp("oidc"), *flags) as running:
        yield running


def test_only_mapped_claims_give_roles(server: LocalServer, issuer: str) -> None:
    assert call(server, "collections/list", sign(issuer)) == ["books"]
    assert call(server, "/elanus/session", sign(issuer))["user"] == "oidc:kim"
    assert '\\"analysts\\": \\"reader\\"' in json.dumps(call(server, "/elanus/settings"))
    for user in ("kim", "root", "ada"):
        refusal = post(server, "collections/list", sign(issuer, sub=user, realm={"roles": ["admin", "reader"]}))
        assert refusal["code"] == UNAUTHENTICATED and "(no_role)" in refusal["message"]


def test_reason_reaches_the_log_always_and_the_caller_of_a_genuine_credential(server: LocalServer, issuer: str) -> None:
    genuine = {
        "wrong_audience": sign(issuer, aud="other"),
        "wrong_issuer": sign(issuer + "/other"),
        "token_expired": sign(issuer, exp=1),
        "token_not_yet_valid": sign(issuer, nbf=2**32),
        "invalid_claim": sign(issuer, tenant=None),
    }
    unproven = {
        "bad_signature": sign(issuer, key=KEYS["second"], aud="other"),
        "unknown_signing_key": sign(issuer, key_id="second"),
        "malformed_credential": "a.b.c",
        "unknown_key": "elk_0123456789abcdef_secret",
        "wrong_password": "ada:wrong",
        "unknown_user": "nobody:wrong",
    }
    for reason, token in (genuine | unproven).items():
        message = post(server, "collections/list", token)["message"]
        assert f"({reason})" in message if reason in genuine else message == "user hasn't authenticated"
        assert any("login.failed" in line and reason in line for line in server.errors().splitlines())
        with pytest.raises(MilvusException, match="auth check failure") as refusal:
            elanus.connect(server.uri, token=token)
        assert (reason in refusal.value.message) == (reason in genuine)
    with pytest.raises(MilvusException, match="token_expired"):
        asyncio.run(elanus.connect_async(server.uri, token=genuine["token_expired"]))


def verify(claims: dict[str, Any], key_set: str = publish("first"), **settings: Any) -> tuple[str, ...] | str | None:
    """Return the roles that a token gets under these settings, or the reason for which it is refused."""
    outcomes = []
    access = AccessSettings(**{"oidc_issuer": "https://issuer.invalid", "oidc_audience": "elanus", **settings})
    options, _ = read_oidc_settings(access)

    async def scenario(world: World) -> None:
        verifier = OidcVerifier(world.process.runtime, QUIET, options, lambda: key_set)
        try:
            outcomes.append((await verifier.verify(sign(access.oidc_issuer, **claims))).roles)
        except LoginFailure as failure:
            outcomes.append(failure.reason)

    play(scenario)
    return outcomes[0]


def test_forms_of_the_roles_claim() -> None:
    table = {"ops": "admin", "cn=a,ou=b": ["reader", "writer"], "night ops": "reader"}
    for claim, roles in (
        (["x", "ops"], ("admin",)),
        ({"ops": {"1": "acme"}}, ("admin",)),
        ({"ops": False}, "no_role"),
        ("printer ops", "no_role"),
        ("night ops", ("reader",)),
        (["day ops"], "no_role"),
        ("cn=a,ou=b", ("reader", "writer")),
        ("devops", "no_role"),
        (None, "no_role"),
    ):
        claims = {"k8s.io": {"a.b": claim}, "k8s": {}}
        assert verify(claims, oidc_roles=table, oidc_roles_claim="k8s.io.a.b") == roles
    assert verify({}, oidc_roles="ops=admin,*=public") == ("public",)
    assert verify({}) == ()


def test_only_a_scope_is_a_list_of_words_unless_a_setting_says_so(server: LocalServer, issuer: str) -> None:
    for claim in ("scope", "scp", "groups"):
        claims, settings = {claim: "printer ops"}, {"oidc_roles": "ops=admin", "oidc_roles_claim": claim}
        assert verify(claims, **settings) == ("no_role" if claim == "groups" else ("admin",))
        assert verify(claims, **settings, oidc_split_roles=True) == ("admin",)
    refusal = post(server, "collections/list", sign(issuer, realm={"roles": "printer ops"}))
    assert "access.oidc_split_roles" in refusal["message"]


def test_keys_are_fetched_through_the_proxy_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    tunnels = []

    class RefusingProxy(SimpleHTTPRequestHandler):
        def do_CONNECT(self) -> None:
            tunnels.append(self.path)
            self.send_error(403)

    _, fetch_keys = read_oidc_settings(AccessSettings(oidc_issuer="https://issuer.invalid", oidc_audience="elanus"))
    with ThreadingHTTPServer(("127.0.0.1", 0), RefusingProxy) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{proxy.server_port}")
        monkeypatch.setenv("no_proxy", "localhost")
        with pytest.raises(UnavailableError, match="403"):
            fetch_keys()
        proxy.shutdown()
    assert tunnels == ["issuer.invalid:443"]


def test_required_claims_match_exactly() -> None:
    for required in ("hd=acme.com, verified=true", '{hd = ["acme.com", "acme.de"], verified = true}'):
        assert verify({"hd": "acme.com", "verified": True}, oidc_required_claims=required) == ()
        for domain, is_verified in (("acme.com x", True), ("ACME.com", True), (None, True), ("acme.com", 1)):
            assert verify({"hd": domain, "verified": is_verified}, oidc_required_claims=required) == "claim_mismatch"
    assert verify({"aud": None, "client_id": "app"}, oidc_audience="", oidc_required_claims="client_id=app") == ()


def test_key_id_may_repeat() -> None:
    assert verify({}, publish("second", "first").replace('"second"', '"first"')) == ()


def test_role_strings_that_mislead_are_refused() -> None:
    for text in ("cn=a,ou=b,o=firm=reader", "a=reader;b=admin", "a=reader b=admin", "a=reader writer", "a, b=c", ","):
        with pytest.raises(SettingsError, match="oidc_"):
            parse_roles(text)
    assert parse_roles("ops=admin, CN=Domain Admins=admin") == (("ops", "admin"), ("CN=Domain Admins", "admin"))
    assert parse_roles('{"cn=a,ou=b": "reader"}') == (("cn=a,ou=b", "reader"),)


def test_invalid_tokens_are_refused(server: LocalServer, issuer: str) -> None:
    for change in (
        *({"aud": "other"}, {"aud": None}, {"iss": issuer[:-1]}, {"iss": None}, {"sub": None}, {"tenant": None}),
        *({"exp": time.time() - 1}, {"exp": None}, {"exp": "never"}, {"exp": float("nan")}, {"nbf": 2**32}),
        *({"key": KEYS["second"]}, {"key_id": "second"}, {"algorithm": "none", "key": ""}),
        {"algorithm": "HS256", "key": "a shared secret that is long enough"},
        {"algorithm": "RS256", "key": rsa.generate_private_key(65537, 2048)},
    ):
        assert post(server, "collections/list", sign(issuer, **change))["code"] == UNAUTHENTICATED, change
    assert post(server, "collections/list", "a.b.c")["code"] == UNAUTHENTICATED


def test_token_fixes_the_principal(server: LocalServer, issuer: str) -> None:
    with closing(MilvusClient(server.uri, token=ROOT)) as root:
        root.create_collection("notes", 2, id_type=DataType.VARCHAR, max_length=9)
        root.insert("notes", [{"id": tenant, "vector": [1, 1]} for tenant in ("north", "south")])
        root.alter_collection_properties("notes", {"rls.enabled": "true"})
        root.create_row_policy("notes", "own", "permissive", ["query", "search"], using_expr="id == $current_principal")
    token = sign(issuer, realm={"roles": "ops"})
    for connect in (MilvusClient, elanus.connect):
        with closing(connect(server.uri, token=token)) as client:
            for principal in ("north", "north", "north", "", "", ""):
                assert [hit["id"] for hit in client.search("notes", [[1, 1]], rls_principal=principal)[0]] == ["north"]
            with pytest.raises(Exception, match="for the principal north"):
                client.search("notes", [[1, 1]], rls_principal="south")
    for route in ("entities/query", "/elanus/explain/query"):
        response = post(server, route, token, collectionName="notes", filter="id != ''", rlsPrincipal="south")
        assert "for the principal north" in response["message"]


def test_keys_roll_over_at_a_bounded_rate_and_outlast_an_outage() -> None:
    published = ["first"]
    fetches = []

    def fetch_keys() -> str:
        fetches.append(tuple(published))
        if not published:
            raise UnavailableError("the issuer is down")
        return publish(*published)

    async def scenario(world: World) -> None:
        verifier = OidcVerifier(world.process.runtime, QUIET, OidcOptions("issuer", "elanus"), fetch_keys)
        old, new = sign("issuer"), sign("issuer", key_id="second")
        assert await verifier.verify(old) == "oidc:kim"
        published[:] = ["second"]
        with pytest.raises(NotAuthenticatedError):
            await verifier.verify(new)
        await world.sleep(FETCH_INTERVAL_S_MIN + 1)
        await verifier.verify(new)
        published.clear()
        await world.sleep(FETCH_INTERVAL_S_MIN + 1)
        with pytest.raises(NotAuthenticatedError):
            await verifier.verify(old)
        await verifier.verify(new)
        assert fetches == [("first",), ("second",), ()]

    play(scenario)
