"""Load balancers for tests: a plain TCP one, like a NodePort or LVS, and real nginx."""

from __future__ import annotations

import itertools
import re
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.cluster.hosts import lacking
from tests.support.services import Service, free_port

HERE = Path(__file__).resolve().parent
SAMPLE = HERE.parents[1] / "deploy" / "nginx.conf"


class TcpBalancer:
    """A round-robin TCP balancer that does not inspect traffic."""

    def __init__(self, ports: list[int]) -> None:
        self.ports = ports
        self._turn = itertools.count()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                with suppress(OSError):
                    far = socket.create_connection(("127.0.0.1", self.ports[next(self._turn) % len(self.ports)]))
                    for pair in ((near, far), (far, near)):
                        threading.Thread(target=_pump, args=pair, daemon=True).start()
                    continue
                near.close()

    def close(self) -> None:
        """Stop accepting connections."""
        self._listener.close()


def _pump(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
    for end in (source, target):
        with suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)


def find_nginx() -> str:
    """Return the path of nginx, or skip the test."""
    found = shutil.which("nginx") or ("/usr/sbin/nginx" if Path("/usr/sbin/nginx").exists() else "")
    if not found:
        lacking("needs nginx: apt-get install nginx-light")
    return found


def nginx_configuration(
    upstreams: list[str], port: int, rest_port: int, directory: Path, certificate: Path | None = None
) -> str:
    """Return the shipped sample configuration with the test's upstreams, port and paths.

    The TLS lines are enabled if `certificate` names a directory with `tls.crt` and `tls.key`.
    """
    text = SAMPLE.read_text()
    if certificate is not None:
        text = text.replace("listen 19530 http2;\n", "\n").replace("listen 19580;\n", "\n")
        for name in ("listen 19530 ssl", "ssl_certificate"):
            assert f"# {name}" in text
            text = text.replace(f"# {name}", name)
        text = text.replace("/etc/elanus", str(certificate))
    servers = "".join(f"        server {address};\n" for address in upstreams)
    text, count = re.subn(r"( +server [\d.:]+;\n)+", servers, text)
    assert count == 2, "the sample has the same servers for gRPC and for REST"
    assert "listen 19530" in text, "the sample listens on Milvus's port"
    text = text.replace("listen 19530", f"listen {port}").replace("listen 19580", f"listen {rest_port}")
    head = f"daemon off;\npid {directory}/nginx.pid;\nerror_log {directory}/error.log info;\n"
    return head + text


@contextmanager
def nginx(upstreams: list[str], folder: Path, certificate: Path | None = None, rest_port: int = 0) -> Iterator[Service]:
    """Run nginx with the shipped sample configuration on a free port, plus one for plaintext REST."""
    folder.mkdir(parents=True, exist_ok=True)
    port = free_port()
    path = folder / "nginx.conf"
    path.write_text(nginx_configuration(upstreams, port, rest_port or free_port(), folder, certificate))
    service = Service([find_nginx(), "-p", str(folder), "-c", str(path)], port, folder / "said.log")
    try:
        service.wait_ready()
        yield service
    finally:
        service.process.terminate()
        service.process.wait()


def self_signed(directory: Path) -> Path:
    """Create a self-signed `tls.crt` for localhost and its `tls.key` in this directory."""
    if shutil.which("openssl") is None:
        lacking("needs openssl")
    words = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:prime256v1",
        "-nodes",
        "-subj",
        "/CN=localhost",
    ]
    words += [
        "-addext",
        "subjectAltName=DNS:localhost",
        "-keyout",
        f"{directory}/tls.key",
        "-out",
        f"{directory}/tls.crt",
    ]
    subprocess.run(words, check=True, capture_output=True)
    return directory / "tls.crt"
