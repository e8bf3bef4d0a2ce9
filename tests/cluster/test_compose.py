"""The services of deploy/compose/cluster.yaml as plain processes, with local addresses and directories."""

from __future__ import annotations

import os
import re
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.clusters import RoleProcess, wait_serving
from tests.cluster.hosts import lacking
from tests.cluster.strict_load import StrictLoad
from tests.support.services import SERVICES, Service, find_etcd, free_port

FILE = Path(__file__).resolve().parents[2] / "deploy/compose/cluster.yaml"


@pytest.mark.extended
@pytest.mark.soak
def test_compose_cluster_serves(tmp_path: Path) -> None:
    yaml = pytest.importorskip("yaml", reason="needs pyyaml, which kubernetes-validate brings")
    path = os.pathsep.join((os.environ["PATH"], str(SERVICES / "minio/bin"), os.path.dirname(find_etcd())))
    if shutil.which("minio", path=path) is None:
        lacking("needs minio: run tools/cluster_services.sh where micromamba is at hand")
    etcd_port, minio_port = free_port(), free_port()
    text = FILE.read_text()
    for pattern, local in (
        (r"\$\{\w+:-(\w+)\}", r"\1"),
        (r"(etcd|0\.0\.0\.0):2379", f"127.0.0.1:{etcd_port}"),
        (r"(minio)?:9000", f"127.0.0.1:{minio_port}"),
        (r"0\.0\.0\.0|(?<=--advertise=)\w+", "127.0.0.1"),
        (r"(?<=[ =])/(etcd|minio)", rf"{tmp_path}/\1"),
    ):
        text = re.sub(pattern, local, text)
    services = yaml.safe_load(text)["services"]
    etcd, minio = services.pop("etcd"), services.pop("minio")
    with ExitStack() as stack:
        command = [*etcd["command"], f"--listen-peer-urls=http://127.0.0.1:{free_port()}"]
        stack.callback(Service(command, etcd_port, tmp_path / "etcd.log", {"PATH": path}).kill)
        environment = {**minio["environment"], "PATH": path, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
        stack.callback(Service(minio["entrypoint"], minio_port, tmp_path / "minio.log", environment).kill)
        roles = {}
        for name, service in services.items():
            command = [sys.executable, "-m", "elanus", *service["command"], "--port=0", "--metrics-port=0"]
            environment = {**service["environment"], "ELANUS_CLUSTER_CACHE": str(tmp_path / name)}
            roles[name] = RoleProcess(name, command, environment, tmp_path / f"{name}.log")
            stack.callback(roles[name].kill)
            roles[name].start()
        for process in roles.values():
            process.wait_ready()
        wait_serving(uri := f"http://{roles['proxy'].address}")
        load = StrictLoad(uri)
        stack.callback(load.client.close)
        load.create()
        with load.running():
            pass
