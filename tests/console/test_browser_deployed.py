"""In a browser: the console of a deployed server, with OIDC, hosted models and a reverse proxy."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.access.test_oidc import publish, sign
from tests.cluster.balancers import nginx, self_signed
from tests.console.browser import OpenTab, confirm, go_to, keys_shown, open_as
from tests.console.requests import ROOT, rest
from tests.support.model_servers import DIMENSION, TEI, ModelServer, serving
from tests.support.servers import LocalServer

pytestmark = pytest.mark.extended

ISSUER = "https://issuer.example"
"""It is never called, since its keys come from a file."""


@pytest.fixture(scope="module")
def models() -> Iterator[ModelServer]:
    with serving(TEI) as server:
        yield server


@pytest.fixture(scope="module")
def deployed(models: ModelServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    folder = tmp_path_factory.mktemp("deployed")
    (folder / "keys.json").write_text(publish("first"))
    (folder / "elanus.toml").write_text('[access.oidc_roles]\nanalysts = "analysts"\n')
    settings = {
        "access.oidc_issuer": ISSUER,
        "access.oidc_audience": "elanus",
        "access.oidc_keys_file": folder / "keys.json",
        "access.oidc_roles_claim": "realm.roles",
        "access.oidc_principal_claim": "tenant",
        "models.addresses": models.origin,
    }
    flags = [f"--set={name}={value}" for name, value in settings.items()]
    server = LocalServer(folder / "data", "--access", f"--config={folder / 'elanus.toml'}", *flags)
    try:
        yield server.wait_ready()
    finally:
        server.kill()


def test_an_oidc_token_reads_as_its_fixed_principal(deployed: LocalServer, open_tab: OpenTab) -> None:
    target = {"collectionName": "tenants"}
    key = {"fieldName": "id", "dataType": "Int64", "isPrimary": True}
    vector = {"fieldName": "vector", "dataType": "FloatVector", "elementTypeParams": {"dim": 2}}
    tenant = {"fieldName": "tenant", "dataType": "VarChar", "elementTypeParams": {"max_length": 9}}
    rows = [{"id": number, "vector": [1, number], "tenant": ("north", "south")[number % 2]} for number in range(4)]
    policy = {"policyName": "own", "actions": ["query"], "usingExpr": "tenant == $current_principal"}
    for route, body in (
        ("collections/create", {"schema": {"fields": [key, vector, tenant]}, "indexParams": [{"fieldName": "vector"}]}),
        ("entities/insert", {"data": rows}),
        ("collections/alter_properties", {"properties": {"rls.enabled": True}}),
        ("elanus/row_policies/create", policy),
    ):
        rest(deployed.uri, route, target | body, ROOT)
    rest(deployed.uri, "roles/create", {"roleName": "analysts"}, ROOT)
    grant = {"roleName": "analysts", "privilege": "CollectionReadOnly", "dbName": "default"}
    rest(deployed.uri, "roles/grant_privilege_v2", target | grant, ROOT)

    tab = open_tab(deployed.uri)
    tab.open("/collections/default/tenants")
    tab.button("Use an API key or a token").click()
    tab.field("API key or OIDC token").fill(sign(ISSUER))
    confirm(tab, "Sign in", "You read and write as the principal north")
    assert keys_shown(tab) == ["0", "2"]
    expect(tab.button("View as…")).to_have_count(0)
    expect(tab.button("Show all rows")).to_have_count(0)

    rest(deployed.uri, "roles/grant_privilege_v2", target | grant | {"privilege": "SkipRLS"}, ROOT)
    tab.open("/collections/default/tenants")
    confirm(tab, "Show all rows", "Row policies are skipped")
    assert keys_shown(tab) == ["0", "1", "2", "3"]
    confirm(tab, "Show my rows", "You read and write as the principal north")
    assert keys_shown(tab) == ["0", "2"]
    tab.open("/access")
    tab.shows("User oidc:kim")


@pytest.mark.soak
def test_an_import_is_embedded_by_hosted_models_and_the_oldest_is_searched(
    deployed: LocalServer, models: ModelServer, open_tab: OpenTab
) -> None:
    outputs = ["earlier", "later"]
    fields = [
        {"fieldName": "id", "dataType": "Int64", "isPrimary": True},
        {"fieldName": "text", "dataType": "VarChar", "elementTypeParams": {"max_length": 99}},
        # The order of the functions decides, and not that of the fields.
        *(
            {"fieldName": name, "dataType": "FloatVector", "elementTypeParams": {"dim": DIMENSION}}
            for name in outputs[::-1]
        ),
    ]
    shared = {
        "type": "TextEmbedding",
        "inputFieldNames": ["text"],
        "params": {"provider": "TEI", "endpoint": models.origin},
    }
    functions = [{"name": name, "outputFieldNames": [name], **shared} for name in outputs]
    body = {
        "schema": {"fields": fields, "functions": functions},
        "indexParams": [{"fieldName": name} for name in outputs],
    }
    rest(deployed.uri, "collections/create", {"collectionName": "hosted", "consistencyLevel": "Strong", **body}, ROOT)
    tab = open_as(open_tab(deployed.uri), ROOT, "/collections/default/hosted")
    tab.drop_files({"birds.csv": "id,text\n1,kite hovers\n2,owl sleeps"})
    tab.shows(f"the server sends the texts to {models.origin}")
    assert "owl sleeps" not in json.dumps(models.calls), "nothing is sent before the confirmation"
    confirm(tab, "Import 2 rows", "1–2 of 2 rows")
    go_to(tab, "Search")
    tab.field("Query").fill("owl")
    tab.button("Search").click()
    expect(tab.page.get_by_role("heading", name="hits in")).to_have_text("2 hits in earlier")
    assert keys_shown(tab, ".hits") == ["2", "1"]


@pytest.mark.soak
def test_behind_nginx_with_tls(deployed: LocalServer, open_tab: OpenTab, tmp_path: Path) -> None:
    self_signed(tmp_path)
    with nginx([deployed.address], tmp_path / "nginx", certificate=tmp_path) as proxy:
        origin = f"https://localhost:{proxy.port}"
        tab = open_as(open_tab(origin, ignore_https_errors=True), ROOT, "/import")
        tab.drop_files({"proxied.csv": "id,text\n1,a small bird of prey that hovers"})
        confirm(tab, "Import 1 row", "1–1 of 1 row")
        tab.button("Export").click()
        tab.field("Format").select_option("jsonl")
        with tab.page.expect_download() as download:
            tab.button("Download").click()
        assert json.loads(download.value.path().read_text())["id"] == 1
        tab.open("/collections/default/proxied/search?q=bird")
        tab.shows(f'elanus.connect("{origin}"')
        tab.page.close()
