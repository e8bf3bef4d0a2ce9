"""The final configuration of the production and security guides, and every command that connects to a server."""

from __future__ import annotations

import argparse
import json
import re
import shlex
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pymilvus
import pytest

from elanus.app import cli
from tests.objects.slow_s3 import BUCKET, slow_s3
from tests.support.servers import LocalServer, elanus

pytestmark = [pytest.mark.slow, pytest.mark.extended]

GUIDES = Path(__file__).resolve().parents[2] / "docs/guides"


def read_block(guide: str, containing: str) -> str:
    blocks = re.findall(r"^```[^\n]+\n(.*?)^```", (GUIDES / guide).read_text(), re.S | re.M)
    return next(block for block in blocks if containing in block)


def test_every_command_works_on_the_secured_server(
    serve: Callable[..., LocalServer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("elanus.toml").write_text(read_block("production.md", "[access]"))
    for guide in ("production.md", "security.md"):
        preparation = read_block(guide, "openssl").partition("$ elanus")[0]
        subprocess.run(["sh", "-ec", re.sub(r"(?m)^\$ ", "", preparation)], check=True, capture_output=True)
    mutual_tls = (
        read_block("security.md", "serve --tls-certificate server.pem --tls-key server.key --tls-authority")
        .splitlines()[0]
        .split()[3:]
    )
    server = serve("--config=elanus.toml", *mutual_tls, "--set=audit.file=audit.jsonl")
    url = f"https://{server.address}"
    client_tls = {"ca_pem_path": "ca.pem", "client_pem_path": "client.pem", "client_key_path": "client.key"}
    monkeypatch.setattr(pymilvus, "MilvusClient", partial(pymilvus.MilvusClient, secure=True, **client_tls))
    exec(read_block("production.md", "create_role").replace("http://127.0.0.1:19530", url) + "root.close()", {})
    tried = set()

    def run(command: str, token: str) -> str:
        tls = ("--tls-authority=ca.pem", "--tls-certificate=client.pem", "--tls-key=client.key")
        words = shlex.split(command)
        result = elanus(*words, url, *tls, "--token", token)
        assert result.returncode == 0, result
        tried.add(words[0])
        return result.stdout.strip()

    password = "root:" + Path("root-password").read_text().strip()
    root, app, operator = (
        run(f"keys create {user} --expires 1d --from", password) for user in ("root", "app", "operator")
    )
    Path("notes.csv").write_text("id,vector\n" + "".join(f'{key},"[1, {key / 7}]"\n' for key in range(3000)))
    run("import notes.csv --into notes --yes --to", root)
    run("export notes out.csv --from", app)
    run("explain notes --filter 'id > 0' --from", app)
    run("query notes --filter 'id > 0' --from", app)
    run("search notes --vector [1,9] --from", app)
    run("why-not notes 7 --vector [1,9] --from", app)
    for command in ("status", "check", "backup backups --from"):
        run(command, operator)
    for command in (
        "tune notes --index IVF_FLAT --from",
        "history --from",
        "jobs --from",
        "leases notes --from",
        "fork notes copy --from",
        "erase copy --yes --from",
        "drop copy --yes --from",
        "list --from",
        "restore backups --collection notes=restored --to",
    ):
        run(command, root)
    (app_key,) = json.loads(run("keys list --json --from", app))
    run(f"keys revoke {app_key['keyId']} --from", root)
    assert app_key["keyId"] not in run("keys list --from", root)

    with slow_s3() as bucket:
        key_ids = []
        bucket.refusal = lambda request: key_ids.append(
            (request.command, request.headers["x-amz-server-side-encryption-aws-kms-key-id"])
        )
        variables = {
            "ENDPOINT_URL": bucket.location.options["endpoint"],
            "ACCESS_KEY_ID": "a",
            "SECRET_ACCESS_KEY": "b",
            "REGION": "us-east-1",
            "SERVER_SIDE_ENCRYPTION": "aws:kms",
            "SSE_KMS_KEY_ID": "own-key",
        }
        for name, value in variables.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        run(f"backup s3://{BUCKET}/backups --from", operator)
    assert {key_id for method, key_id in key_ids if method == "PUT"} == {"own-key"}

    (commands,) = (action.choices for action in cli.parser()._actions if isinstance(action, argparse._SubParsersAction))
    assert tried == {name for name, parser in commands.items() if "--token" in parser._option_string_actions}
    assert server.stop() == 0
    events = map(json.loads, Path("audit.jsonl").read_text().splitlines())
    backup = next(event for event in events if event["call"] == "take_moment")
    assert backup["user"] == "operator" and backup["key_id"] in operator and "client" in backup["certificate"]
