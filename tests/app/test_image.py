"""buildah builds `deploy/Dockerfile`, and runs its server in a chroot with a network of its own.

No registry is needed: a minimal Debian with conda-forge's Python stands in for the base image.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

import elanus
from tests.support.launcher import kill, launch
from tests.support.programs import require_program, run_program
from tests.support.releases import ROOT
from tests.support.waiting import WAIT_S_MAX, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.soak, pytest.mark.long]

DOCKERFILE = ROOT / "deploy/Dockerfile"
CONTAINER = "server"
CONTENTS = """
import anydoc
from elanus.index.native.graph import KERNEL
from elanus.text.native import KERNEL as TEXT_KERNEL
assert KERNEL.request() and TEXT_KERNEL.request()
"""


def create_base(buildah: list[str], directory: Path) -> None:
    """Store a stand-in under the base image's name. Its pip has this machine's index and certificate authorities."""
    (name,) = set(re.findall(r"^FROM (\S+)", DOCKERFILE.read_text(), re.M))
    options = "--variant=apt", "--dpkgopt=force-unsafe-io", "--include=ca-certificates,passwd"
    run_program("mmdebstrap", *options, "bookworm", directory / "base.tar")
    run_program("sh", ROOT / "tools/install_python.sh", directory / "python")
    base = run_program(*buildah, "from", "scratch")
    run_program(*buildah, "add", base, directory / "base.tar", "/")
    run_program(*buildah, "copy", base, directory / "python", "/")
    authorities = Path(ssl.get_default_verify_paths().cafile).resolve()
    run_program(*buildah, "copy", base, authorities, "/etc/host-ca.crt")
    variables = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "PIP_CERT": "/etc/host-ca.crt"}
    variables |= {key: os.environ[key] for key in ("PIP_INDEX_URL", "PIP_DEFAULT_TIMEOUT") if key in os.environ}
    run_program(*buildah, "config", *(f"--env={key}={value}" for key, value in variables.items()), base)
    run_program(*buildah, "commit", "--rm", base, f"docker.io/library/{name}")


@pytest.fixture(scope="module")
def buildah(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    """Yield the command for a private storage that has the image, as the container `CONTAINER`."""
    for program, package in (("buildah", "buildah"), ("mmdebstrap", "mmdebstrap"), ("ip", "iproute2")):
        require_program(program, package)
    if os.geteuid() or not shutil.which("micromamba"):
        pytest.skip("needs root and micromamba")
    directory = tmp_path_factory.mktemp("image")
    command = ["env", "BUILDAH_ISOLATION=chroot", "BUILDAH_FORMAT=docker", "buildah", "--storage-driver=vfs"]
    command += [f"--root={directory}/storage", f"--runroot={directory}/run"]
    try:
        create_base(command, directory)
        files = f"--file={DOCKERFILE}", f"--ignorefile={DOCKERFILE}.dockerignore"
        run_program(*command, "build", "--pull-never", "--tag=elanus", *files, ROOT)
        run_program(*command, "from", "--pull-never", "--name", CONTAINER, "elanus")
        yield command
    finally:
        shutil.rmtree(directory)  # It has several gigabytes.


def test_image_has_compiled_kernels_and_the_office_parser(buildah: list[str]) -> None:
    run_program(*buildah, "run", CONTAINER, "python", "-c", CONTENTS)


def test_image_has_this_release_and_pinned_dependencies(buildah: list[str]) -> None:
    installed = run_program(*buildah, "run", CONTAINER, "pip", "list", "--format=freeze").splitlines()
    pins = [line.split()[0] for line in (ROOT / "requirements-dev.lock").read_text().splitlines()]
    assert [line for line in installed if line.startswith("elanus==")] == [f"elanus=={elanus.__version__}"]
    assert {"numpy", "obstore", "pymilvus"} <= {line.partition("==")[0] for line in installed if line in pins}


def test_server_passes_the_health_check_and_stops_cleanly(buildah: list[str], tmp_path: Path) -> None:
    config = json.loads(run_program(*buildah, "inspect", CONTAINER))["Docker"]["config"]
    isolated = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    health_check = [*buildah, "run", CONTAINER, *config["Healthcheck"]["Test"][1:]]
    without_server = subprocess.run([*isolated, *health_check], capture_output=True, text=True)
    assert without_server.returncode and "ConnectionRefusedError" in without_server.stderr

    log = tmp_path / "server.log"
    with log.open("w") as output:
        run = ["run", "--env=ELANUS_ACCESS_ENABLED=false", CONTAINER]
        runner = launch([*isolated, *buildah, *run, *config["Entrypoint"], *config["Cmd"]], output)
    tree = psutil.Process(runner.pid)
    try:
        wait_until(lambda: ":19530" in log.read_text() or runner.poll() is not None, log.read_text)
        assert runner.poll() is None, log.read_text()
        run_program("nsenter", "--net", f"--target={runner.pid}", *health_check)
        server = next(child for child in tree.children(recursive=True) if child.name() == "elanus")
        assert server.uids().effective == int(config["User"])
        server.terminate()
        assert runner.wait(WAIT_S_MAX) == 0, log.read_text()
    finally:
        with suppress(psutil.NoSuchProcess):
            for child in reversed(tree.children(recursive=True)):
                child.kill()
        kill(runner)
