"""Installs and starts the servers under comparison.

Every server uses free ports and writes below the directory that it is given. All bind to loopback, except Milvus 2.3.5
(apart from its etcd) and Weaviate's non-HTTP ports, which have no setting for it. Third-party servers have their own
environments. PostgreSQL and Weaviate are in their own modules, with their clients.
"""

from __future__ import annotations

import lzma
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from bench.support.environment import CACHE, CONDA, PYMILVUS_VERSION, ROOT, server_python, virtual_environment
from bench.support.server_process import Launch, free_ports
from bench.systems import postgres, weaviate
from bench.systems.client import Client
from bench.systems.milvus import Milvus

MILVUS_VERSION = "2.3.5"
LITE_VERSION = "3.2.2"
MILVUS_ROLES = (
    *("root_coord", "proxy", "proxy_internal", "query_coord", "query_node"),
    *("index_coord", "index_node", "data_coord", "data_node"),
)


@dataclass(frozen=True)
class System:
    """A system to measure. `launch(folder)` prepares everything except spawning the process.

    `setup` installs what is missing and is never timed.
    """

    name: str
    setup: Callable[[], None]
    version: Callable[[], str]
    launch: Callable[[Path], Launch]
    client: Callable[[int], Client] = Milvus
    """Creates its usual client for a port."""
    answers: bool = True
    """Whether it returns real results."""
    installers: tuple[str, ...] = ()
    """Programs of which one is needed to install it; empty if pip is enough."""


def _output(*command: str) -> str:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return done.stdout.strip() if done.returncode == 0 else ""


# --- Elanus ---------------------------------------------------------------------------------------------------------


def elanus_version() -> str:
    """Return the git commit, marked if the package has uncommitted changes."""
    commit = _output("git", "rev-parse", "--short=10", "HEAD") or "no commit"
    changed = _output("git", "status", "--porcelain", "--untracked-files=all", "--", "src", "pyproject.toml")
    return f"git {commit}{' + changes' if changed else ''}"


def _elanus_setup() -> None:
    """Compile the bytecode, as pip does at installation, so that compiling does not count as start-up time."""
    subprocess.run([server_python(), "-m", "compileall", "-q", str(ROOT / "src")], check=True)


def _elanus_launch(directory: Path) -> Launch:
    script = Path(server_python()).parent / "elanus"
    return _serve((str(script),) if script.exists() else (server_python(), "-m", "elanus"), directory)


def _serve(command: tuple[str, ...], directory: Path, env: Mapping[str, str] | None = None) -> Launch:
    port, metrics_port = free_ports(2)
    options = ("--data", str(directory / "data"), "--host", "127.0.0.1", "--port", str(port))
    return Launch((*command, "serve", *options, "--metrics-port", str(metrics_port)), port, directory, env or {})


def unpack_source(commit: str) -> Path:
    """Return a directory from which Python imports Elanus at an earlier commit."""
    tree = CACHE / f"source-{commit}"
    if not tree.exists():
        packed = subprocess.run(["git", "archive", commit, "src"], cwd=ROOT, check=True, capture_output=True).stdout
        tree.mkdir(parents=True)
        subprocess.run(["tar", "-x"], cwd=tree, check=True, input=packed)
        subprocess.run([server_python(), "-m", "compileall", "-q", str(tree)], check=True)
    return tree / "src"


def elanus_before(commit: str) -> System:
    """Return Elanus at an earlier commit, with the dependencies that are installed now."""

    def setup() -> None:
        unpack_source(commit)

    def launch(directory: Path) -> Launch:
        return _serve((server_python(), "-m", "elanus"), directory, {"PYTHONPATH": str(unpack_source(commit))})

    return System("before", setup, lambda: f"git {commit}", launch)


# --- Milvus ---------------------------------------------------------------------------------------------------------


def _milvus_bin() -> Path:
    return CACHE / f"milvus-{MILVUS_VERSION}-bin"


def _milvus_setup() -> None:
    """Install the package and unpack its server binary, as its launcher does at the first start."""
    venv = virtual_environment("milvus", f"milvus=={MILVUS_VERSION}")
    target = _milvus_bin()
    if (target / "ready").exists():
        return
    target.mkdir(parents=True, exist_ok=True)
    (packed,) = venv.glob("lib/python*/site-packages/milvus/data/bin")
    for each in packed.glob("*.lzma"):
        unpacked = target / each.stem
        unpacked.write_bytes(lzma.decompress(each.read_bytes()))
        unpacked.chmod(0o755)
    (target / "ready").touch()


def _etcd_settings(client_port: int, peer_port: int) -> str:
    """Return settings for Milvus's embedded etcd, which would otherwise use the fixed ports 2379 and 2380."""
    urls = {"client": f"http://127.0.0.1:{client_port}", "peer": f"http://127.0.0.1:{peer_port}"}
    lines = [f"listen-{kind}-urls: {url}" for kind, url in urls.items()]
    lines += [f"advertise-client-urls: {urls['client']}", f"initial-advertise-peer-urls: {urls['peer']}"]
    lines += ["name: default", f"initial-cluster: default={urls['peer']}"]
    return "\n".join(lines) + "\n"


def _milvus_launch(directory: Path) -> Launch:
    """Write the configuration with the package's own code, then start its binary directly.

    The package's launcher would add a Python process and a wait of a second to what is measured.
    """
    *ports, metrics_port, client_port, peer_port = free_ports(len(MILVUS_ROLES) + 3)
    chosen = {f"{name}_port": port for name, port in zip(MILVUS_ROLES, ports, strict=True)}
    etcd_file = directory / "etcd.yaml"
    etcd_file.write_text(_etcd_settings(client_port, peer_port))
    program = f"import milvus; milvus.MilvusServerConfig(data_dir={str(directory)!r}, **{chosen!r}).resolve()"
    subprocess.run([str(CACHE / "venv-milvus/bin/python"), "-c", program], check=True)
    env = {
        "DEPLOY_MODE": "STANDALONE",
        "ETCD_CONFIG_PATH": str(etcd_file),
        "METRICS_PORT": str(metrics_port),
        "MILVUS_RUN_DIR": str(directory / "run"),
        "LD_LIBRARY_PATH": str(_milvus_bin()),
    }
    return Launch((str(_milvus_bin() / "milvus"), "run", "standalone"), chosen["proxy_port"], directory, env)


# --- milvus-lite ----------------------------------------------------------------------------------------------------


def _lite_setup() -> None:
    virtual_environment("lite", f"milvus-lite=={LITE_VERSION}", f"pymilvus=={PYMILVUS_VERSION}")


def _lite_launch(directory: Path) -> Launch:
    (port,) = free_ports(1)
    program = str(CACHE / "venv-lite/bin/milvus-lite")
    options = ("--data-dir", str(directory / "data"), "--host", "127.0.0.1", "--port", str(port))
    return Launch((program, "server", *options), port, directory)


# --- canned answers -------------------------------------------------------------------------------------------------


def _canned_launch(directory: Path) -> Launch:
    (port,) = free_ports(1)
    return Launch((sys.executable, "-m", "bench.systems.canned", str(port)), port, directory, {"PYTHONPATH": str(ROOT)})


def _nothing() -> None:
    return None


ELANUS = System("elanus", _elanus_setup, elanus_version, _elanus_launch)
MILVUS = System("milvus", _milvus_setup, lambda: MILVUS_VERSION, _milvus_launch)
LITE = System("lite", _lite_setup, lambda: LITE_VERSION, _lite_launch)
CANNED = System("canned", _nothing, lambda: "grpc.aio", _canned_launch, answers=False)
POSTGRES = System("postgres", postgres.setup, postgres.version, postgres.launch, postgres.Postgres, installers=CONDA)
WEAVIATE = System(
    "weaviate", weaviate.setup, weaviate.version, weaviate.launch, weaviate.Weaviate, installers=("go", *CONDA)
)
SERVERS = {each.name: each for each in (MILVUS, ELANUS, POSTGRES, WEAVIATE, LITE, CANNED)}
