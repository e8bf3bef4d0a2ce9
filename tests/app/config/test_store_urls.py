"""S3 configuration is resolved as AWS's own tools do it.

The reference is botocore, with instance metadata lookup disabled, so no request is made.
"""

from __future__ import annotations

import asyncio
import itertools
import os
from pathlib import Path
from typing import Any

import pytest

from elanus.app.config.aws import s3_options
from elanus.app.config.settings import SettingsError
from elanus.app.config.store_urls import remote_location
from elanus.base.runtime.system import real_runtime
from elanus.objects.remote import open_remote
from tests.support.services import ACCESS_KEY, BUCKET, SECRET_KEY, start_moto

CONFIG = """
[default]
region = eu-west-1
aws_access_key_id = K0
aws_secret_access_key = S0
endpoint_url = http://127.0.0.1:1001

[profile keys]
region = eu-west-2
aws_access_key_id = K2
aws_secret_access_key = S2

[profile services]
region = eu-west-3
services = mine
endpoint_url = http://127.0.0.1:1002

[profile ignoring]
region = us-west-2
ignore_configured_endpoint_urls = true
endpoint_url = http://127.0.0.1:1003

[profile role]
role_arn = arn:aws:iam::1:role/x
source_profile = keys

[services mine]
dynamodb =
  endpoint_url = http://127.0.0.1:1004
s3 =
  addressing_style = path
  endpoint_url = http://127.0.0.1:1005
"""
CREDENTIALS = """
[default]
aws_access_key_id = K1
aws_secret_access_key = S1
aws_session_token = T1

[keys]
aws_access_key_id = K3
aws_secret_access_key = S3

[services]
aws_access_key_id = K4
aws_secret_access_key = S4

[ignoring]
aws_access_key_id = K5
aws_secret_access_key = S5
"""
VARIABLES: list[dict[str, str]] = [
    {},
    {"AWS_ENDPOINT_URL": "http://127.0.0.1:1"},
    {"AWS_ENDPOINT_URL": "http://127.0.0.1:1", "AWS_ENDPOINT_URL_S3": "http://127.0.0.1:2"},
    {"AWS_ENDPOINT_URL_S3": "http://127.0.0.1:2", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "TRUE"},
    {"AWS_ENDPOINT_URL_S3": "http://127.0.0.1:2", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "false"},
    {"AWS_ACCESS_KEY_ID": "K", "AWS_SECRET_ACCESS_KEY": "S", "AWS_DEFAULT_REGION": "ap-south-1"},
]


@pytest.mark.extended
def test_aws_configuration_matches_botocore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    session = pytest.importorskip("botocore.session", reason="needs botocore, which moto brings")
    (tmp_path / "config").write_text(CONFIG)
    (tmp_path / "credentials").write_text(CREDENTIALS)
    files = {"AWS_CONFIG_FILE": f"{tmp_path}/config", "AWS_SHARED_CREDENTIALS_FILE": f"{tmp_path}/credentials"}
    models = session.Session().get_component("data_loader")
    for profile, variables in itertools.product(("", "keys", "services", "ignoring"), VARIABLES):
        environment = {**variables, **files, "AWS_EC2_METADATA_DISABLED": "true"}
        environment |= {"AWS_PROFILE": profile} if profile else {}
        with monkeypatch.context() as patch:
            for name in os.environ:
                if name.startswith("AWS_"):
                    patch.delenv(name)
            for name, value in environment.items():
                patch.setenv(name, value)
            reference = session.Session()
            reference.register_component("data_loader", models)
            compare(environment, reference.create_client("s3"))


def compare(environment: dict[str, str], reference: Any) -> None:
    """Assert that our S3 options match those of the botocore client."""
    found = s3_options(environment, CONFIG, CREDENTIALS)

    region = found["region"]
    assert region == reference.meta.region_name, environment
    assert found.get("endpoint", f"https://s3.{region}.amazonaws.com") == reference.meta.endpoint_url, environment
    if "AWS_ACCESS_KEY_ID" in environment:
        assert "access_key_id" not in found, "obstore reads these itself"
    else:
        keys = reference._request_signer._credentials.get_frozen_credentials()
        assert (found["access_key_id"], found["secret_access_key"], found.get("session_token")) == keys[:3]


def test_unsupported_profile_error_suggests_remedy() -> None:
    with pytest.raises(SettingsError, match=r"role_arn.*export-credentials"):
        s3_options({"AWS_PROFILE": "role"}, CONFIG, CREDENTIALS)
    with pytest.raises(SettingsError, match="'nobody'"):
        s3_options({"AWS_PROFILE": "nobody"}, CONFIG, CREDENTIALS)
    assert s3_options({}, "[default]\nsso_session = x\n", "") == {}, "only what is asked for is refused"


@pytest.mark.extended
def test_store_opens_with_aws_profile(tmp_path: Path) -> None:
    server = start_moto(tmp_path)
    try:
        (tmp_path / "config").write_text(
            f"[profile mine]\nregion = us-east-1\nendpoint_url = http://127.0.0.1:{server.port}\n"
            f"aws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}\n"
        )
        environment = {
            "AWS_PROFILE": "mine",
            "AWS_CONFIG_FILE": f"{tmp_path}/config",
            "AWS_SHARED_CREDENTIALS_FILE": f"{tmp_path}/none",
        }

        async def scenario() -> None:
            runtime = real_runtime(lambda name, error: None)
            try:
                store = await open_remote(runtime, await remote_location(runtime, f"s3://{BUCKET}/a", environment))
                await store.put("x", b"1")
                assert await store.get("x") == b"1"
            finally:
                await runtime.stop_tasks()
                runtime.close()

        asyncio.run(scenario())
    finally:
        server.kill()
