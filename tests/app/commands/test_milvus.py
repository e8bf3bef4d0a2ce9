"""The image's entry point runs with the command, variables, volume and health check of a compose file for Milvus."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from pymilvus import MilvusClient, MilvusException

from elanus.app.config.milvus_settings import translate
from elanus.app.config.settings import SettingsError
from elanus.exchange.client import MilvusServer
from elanus.model.status import NodeSummary, StatusReport
from elanus.wire.convert.system_info import describe_system
from elanus.wire.proto.messages import messages
from tests.support.servers import elanus

SERVICE = yaml.safe_load("""
command: ["milvus", "run", "standalone"]
environment:
  ETCD_ENDPOINTS: etcd:2379
  MINIO_ADDRESS: minio:9000
  common.security.authorizationEnabled: "true"
healthcheck:
  test: ["CMD", "curl", "-f", "http://localhost:9091/healthz"]
""")


@pytest.fixture(autouse=True)
def container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the service's variables, with a temporary volume and free ports."""
    own = {"ELANUS_STORAGE_DATA": tmp_path / "volume", "MILVUSCONF": tmp_path, "PROXY_PORT": 0, "METRICS_PORT": 0}
    for name, value in (SERVICE["environment"] | own).items():
        monkeypatch.setenv(name, str(value))


@pytest.mark.slow
@pytest.mark.extended
def test_service_starts_once_it_has_a_password(monkeypatch: pytest.MonkeyPatch) -> None:
    refused = elanus(*SERVICE["command"])
    assert refused.returncode and "ELANUS_ROOT_PASSWORD: " in refused.stderr
    assert "does not use these settings of Milvus: ETCD_ENDPOINTS" in refused.stderr
    monkeypatch.setenv("ELANUS_ROOT_PASSWORD", "a long password")
    command = [sys.executable, "-m", "elanus", *SERVICE["command"]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            ((port, metrics_port),) = re.findall(r"0\.0\.0\.0:(\d+), metrics on port (\d+)", server.stdout.readline())
            assert any("Welcome to use Milvus!" in line for line in server.stdout)
            check = [word.replace("9091", metrics_port) for word in SERVICE["healthcheck"]["test"][1:]]
            subprocess.run(check, check=True, capture_output=True, env=os.environ | {"no_proxy": "localhost"})
            with pytest.raises(MilvusException):
                MilvusClient(f"http://127.0.0.1:{port}", token="root:Milvus")
            with closing(MilvusClient(f"http://127.0.0.1:{port}", token="root:a long password")) as client:
                request = messages().GetMetricsRequest(request='{"metric_type": "system_info"}')
                reply = MilvusServer(client).call("GetMetrics", request.SerializeToString())
            infos = json.loads(messages().GetMetricsResponse.FromString(reply).response)["nodes_info"][0]["infos"]
            assert infos["created_time"] and all(infos["hardware_infos"].values())
        finally:
            server.terminate()
    assert server.returncode == 0


@pytest.mark.slow
def test_volume_of_milvus_is_refused(tmp_path: Path) -> None:
    (tmp_path / "volume/rdb_data").mkdir(parents=True)
    refused = elanus(*SERVICE["command"])
    assert refused.returncode and "elanus import http" in refused.stderr
    assert os.listdir(tmp_path / "volume") == ["rdb_data"]


@pytest.mark.parametrize("name", ["common.security.tlsMode", "COMMON_SECURITY_TLS_MODE", "MILVUS_CONF_PROXY_SOPATH"])
def test_unused_security_setting_is_refused_unless_off(name: str) -> None:
    assert name in translate({**os.environ, name: "0"}).unused
    with pytest.raises(SettingsError, match="concerns security"):
        translate({**os.environ, name: "2"})


def test_mounted_files_are_read_in_order(tmp_path: Path) -> None:
    (tmp_path / "milvus.yaml").write_text("common:\n security:\n  authorizationEnabled: false\n  superUsers:\n")
    (tmp_path / "user.yaml").write_text(
        "common.security.authorizationEnabled: true\ncommon.security.defaultRootPassword: Milvus"
    )
    assert translate({"MILVUSCONF": str(tmp_path)}) == (
        {"ELANUS_ACCESS_ENABLED": "true"},
        ["common.security.superUsers"],
    )


def test_system_info_lists_the_nodes_of_a_cluster() -> None:
    nodes = tuple(NodeSummary(id=node_id, roles=("query",)) for node_id in (7, 9))
    infos = [node["infos"] for node in describe_system(StatusReport(mode="cluster", nodes=nodes), "")["nodes_info"]]
    assert [info["name"] for info in infos] == ["querynode7", "querynode9"]
    assert infos[0]["system_info"]["deploy_mode"] == "DISTRIBUTED"


def test_defaults_of_milvus_3_are_accepted_and_do_not_open_a_secured_store(tmp_path: Path) -> None:
    security = "common:\n  security:\n    authorizationEnabled: false\n    exprAuthMode: rootOnly\n"
    (tmp_path / "milvus.yaml").write_text(security)
    assert translate({"MILVUSCONF": str(tmp_path)}).variables == {}
    explicit = {"MILVUSCONF": str(tmp_path), "COMMON_SECURITY_AUTHORIZATIONENABLED": "false"}
    assert translate(explicit).variables == {"ELANUS_ACCESS_MAY_BE_OFF": "true"}
