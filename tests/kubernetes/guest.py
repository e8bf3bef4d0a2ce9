"""A real Kubernetes with one node, which is a QEMU guest under software emulation.

The control plane, etcd and MinIO run on the host's loopback interface. The kubelet, containerd, kube-proxy and IPVS run
only in the guest, whose network reaches nothing but those three ports. `build_guest.sh` builds its disk, which no run
changes.

`python -m tests.kubernetes.guest` keeps one running until Ctrl-C. Tests then use that one, which saves the boot.
It keeps the images of the first test, so restart it after a change of the source.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support import waiting
from tests.support.services import free_port, start_etcd, start_minio

HOME = Path(os.environ.get("KUBERNETES_GUEST", Path(__file__).resolve().parents[2] / ".services/kubernetes"))
STATE = HOME / "state"
"""The running cluster's data and logs."""
PORTS_FILE = STATE / "ports.json"
WAIT_S_MAX = 1200
"""Bounds every wait. It only ends a run that hangs."""

NODE = "127.0.0.1"
"""The node's name, by which the API server reaches the kubelet through a forwarded port."""
GUEST, HOST, BRIDGE = "10.0.2.15", "10.0.2.100", "10.244.0.1"
"""Addresses inside QEMU: the guest, the host's forwarded ports, and the pods' gateway."""
GUEST_PORTS = {"ssh": 22, "node_port": 30530, "ingress": 8443, "lvs": 8530}
HOST_PORTS = {"api": 6443, "etcd": 2379, "s3": 9000}

CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:1"
cni.bin_dir = "/usr/lib/cni"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "/etc/containerd/spec.json"
"""
BRIDGE_PLUGIN = {
    "type": "bridge",
    "bridge": "cni0",
    "isDefaultGateway": True,
    "hairpinMode": True,
    "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"},
}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupDriver": "cgroupfs",
    "clusterDNS": [BRIDGE],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "runtimeRequestTimeout": "10m",
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "50Mi"},
}


class CommandError(AssertionError):
    """A command exited with an error."""


def run(*command: object, provided: str | bytes = "") -> str:
    """Run one of the built tools or a system command, with `provided` as its input, and return its output."""
    private = {name: str(STATE / "cache") for name in ("KUBECACHEDIR", "HELM_CACHE_HOME", "HELM_CONFIG_HOME")}
    path = f"{HOME}/tools/bin{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, **private, "PATH": path, "KUBECONFIG": str(STATE / "kubeconfig")}
    words, data = list(map(str, command)), provided.encode() if isinstance(provided, str) else provided
    done = subprocess.run(words, input=data, capture_output=True, env=environment, timeout=2 * WAIT_S_MAX)
    if done.returncode:
        raise CommandError(f"{' '.join(words)}: {(done.stdout + done.stderr).decode(errors='replace')}")
    return done.stdout.decode()


def wait_until(holds: Callable[[], object], what: str) -> None:
    """Wait until `holds` returns a true value. A failed command or connection counts as false."""
    waiting.wait_until(lambda: bool(holds()), what, ignoring=(CommandError, OSError), within_s=WAIT_S_MAX, pause_s=5)


@dataclass(frozen=True)
class Kubernetes:
    """A running cluster. `ports` has the host's side of each forwarded port."""

    ports: dict[str, int]

    def ssh(self, command: str, provided: str | bytes = "") -> str:
        """Run a shell command in the guest."""
        options = ["BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=error"]
        login = ["-F", "none", "-i", HOME / "key", "-p", self.ports["ssh"], *(f"-o{one}" for one in options)]
        script = f"set -e; export PATH=/usr/local/bin:/usr/sbin:/usr/bin; {command}"
        return run("ssh", *login, "-oConnectTimeout=60", "root@127.0.0.1", script, provided=provided)

    def write(self, path: str, content: Any) -> None:
        """Write text, or any other value as JSON, to a file in the guest."""
        text = content if isinstance(content, str) else json.dumps(content)
        self.ssh(f"mkdir -p $(dirname {path}); cat >{path}", text)

    def spawn(self, program: str, *arguments: str) -> str:
        """Start a program in the guest, logging to /var/log/PROGRAM.log, and return its process id."""
        command = f"KUBECONFIG=/etc/kubeconfig {program} {' '.join(arguments)}"
        return self.ssh(f"{command} </dev/null >/var/log/{program}.log 2>&1 & echo $!").strip()

    def publish_name(self, namespace: str, service: str) -> None:
        """Make a Service's name resolvable in pods. dnsmasq stands in for CoreDNS."""
        address = run("kubectl", "get", "service", service, "-n", namespace, "-o", "jsonpath={.spec.clusterIP}")
        self.write(f"/run/names/{service}.{namespace}", f"{address} {service}.{namespace}.svc.cluster.local\n")


def _kubeconfig(server: str, token: str) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": f"https://{server}", "insecure-skip-tls-verify": True}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }


def _start(stack: ExitStack, program: str | Path, *arguments: str) -> None:
    with (STATE / f"{Path(program).name}.log").open("wb") as log:
        process = subprocess.Popen([program, *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    stack.callback(process.wait)
    stack.callback(process.kill)


def _start_control_plane(stack: ExitStack, ports: dict[str, int], token: str) -> None:
    tools, key = HOME / "tools/bin", STATE / "accounts.key"
    run("openssl", "genrsa", "-out", key, 2048)
    (STATE / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    (STATE / "kubeconfig").write_text(json.dumps(_kubeconfig(f"127.0.0.1:{ports['api']}", token)))
    _start(
        stack,
        tools / "kube-apiserver",
        *(f"--etcd-servers=http://127.0.0.1:{ports['etcd']}", "--bind-address=127.0.0.1"),
        *(f"--secure-port={ports['api']}", f"--advertise-address={HOST}", "--endpoint-reconciler-type=none"),
        *("--kubelet-preferred-address-types=Hostname", "--service-cluster-ip-range=10.96.0.0/24"),
        *(f"--cert-dir={STATE}/certificates", f"--token-auth-file={STATE}/tokens", "--authorization-mode=RBAC"),
        *("--service-account-issuer=test", f"--service-account-key-file={key}"),
        f"--service-account-signing-key-file={key}",
    )
    wait_until(lambda: run("kubectl", "get", "--raw", "/readyz"), "the API server is ready")
    common = (f"--kubeconfig={STATE}/kubeconfig", "--secure-port=0", "--leader-elect=false")
    patient = f"--node-monitor-grace-period={WAIT_S_MAX}s"
    _start(stack, tools / "kube-controller-manager", *common, patient, f"--flex-volume-plugin-dir={STATE}/flex")
    _start(stack, tools / "kube-scheduler", *common)


def _boot(stack: ExitStack, ports: dict[str, int]) -> None:
    inward = {**GUEST_PORTS, "kubelet": ports["kubelet"]}
    network = ["user", "id=net", "restrict=on", "ipv6=off"]
    network += [f"hostfwd=tcp:127.0.0.1:{ports[name]}-{GUEST}:{port}" for name, port in inward.items()]
    # A `cmd:` target gets a relay for each connection; a `tcp:` target would carry only one.
    network += [
        f"guestfwd=tcp:{HOST}:{port}-cmd:socat -lf/dev/null - TCP:127.0.0.1:{ports[name]},,nodelay"
        for name, port in HOST_PORTS.items()
    ]
    kernel = "root=/dev/vda rw init=/guest-init console=ttyS0 net.ifnames=0 mitigations=off apparmor=0 tsc=reliable"
    kernel += " norandmaps"  # At fixed addresses, QEMU reuses translated libraries: Python starts a third faster.
    _start(
        stack,
        "qemu-system-x86_64",
        *("-accel", "tcg,thread=multi,tb-size=1024", "-cpu", "Westmere", "-smp", "2", "-m", "5120"),
        *("-nodefaults", "-display", "none", "-no-reboot", "-serial", f"file:{STATE}/console.log"),
        *("-kernel", f"{HOME}/vmlinuz", "-initrd", f"{HOME}/initrd", "-append", f"{kernel} no_timer_check quiet"),
        *("-drive", f"file={HOME}/disk.img,format=raw,if=virtio,cache=unsafe,snapshot=on"),
        *("-device", "virtio-rng-pci", "-netdev", ",".join(network), "-device", "virtio-net-pci,netdev=net,romfile="),
    )


def _start_node(cluster: Kubernetes, token: str) -> None:
    wait_until(lambda: cluster.ssh("echo up"), "the guest has booted")
    spec = json.loads(cluster.ssh("ctr oci spec"))
    spec["mounts"].append({"destination": "/usr", "type": "bind", "source": "/usr", "options": ["rbind", "ro"]})
    del spec["process"]["rlimits"]
    cluster.write("/etc/containerd/spec.json", spec)
    cluster.write("/etc/containerd/config.toml", CONTAINERD)
    cluster.write("/etc/cni/net.d/pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": [BRIDGE_PLUGIN]})
    cluster.write("/etc/kubeconfig", _kubeconfig(f"{HOST}:{HOST_PORTS['api']}", token))
    cluster.write("/etc/kubelet.json", {**KUBELET, "port": cluster.ports["kubelet"]})
    cluster.spawn("containerd")
    cluster.ssh("mkdir /run/names; dnsmasq --no-resolv --no-hosts --local=/#/ --hostsdir=/run/names --user=root")
    wait_until(lambda: cluster.ssh("ctr version"), "containerd answers")
    common = ("--kubeconfig=/etc/kubeconfig", f"--hostname-override={NODE}")
    cluster.spawn("kubelet", *common, "--config=/etc/kubelet.json", f"--node-ip={GUEST}", "--housekeeping-interval=60s")
    cluster.spawn("kube-proxy", *common, "--cluster-cidr=10.244.0.0/24")
    wait_until(lambda: run("kubectl", "wait", "--for=condition=Ready", f"node/{NODE}"), "the node is ready")
    # On a busy host, the kubelet's periodic work would otherwise take most of the emulated CPU from starting pods.
    cluster.ssh("echo 1000 >/sys/fs/cgroup/kubepods/cpu.weight")


def _kept() -> Kubernetes | None:
    try:
        ports = json.loads(PORTS_FILE.read_text())
        run("kubectl", "get", "--raw", "/readyz")
    except CommandError, FileNotFoundError:
        return None
    return Kubernetes(ports)


@contextmanager
def kubernetes() -> Iterator[Kubernetes]:
    """Yield the cluster that is being kept running, or else start one and stop it afterwards."""
    if retained := _kept():
        yield retained
        return
    shutil.rmtree(STATE, ignore_errors=True)
    STATE.mkdir(mode=0o700)
    with ExitStack() as stack:
        etcd = start_etcd(STATE, "--unsafe-no-fsync")
        stack.callback(etcd.kill)
        minio = start_minio(STATE)
        stack.callback(minio.kill)
        ports = {name: free_port() for name in (*GUEST_PORTS, "api", "kubelet")} | {"etcd": etcd.port, "s3": minio.port}
        token, cluster = secrets.token_hex(), Kubernetes(ports)
        _boot(stack, ports)
        _start_control_plane(stack, ports, token)
        _start_node(cluster, token)
        PORTS_FILE.write_text(json.dumps(ports))
        stack.callback(PORTS_FILE.unlink)
        yield cluster


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), kubernetes():
        print(f"running; export KUBECONFIG={STATE}/kubeconfig PATH={HOME}/tools/bin:$PATH", flush=True)
        signal.pause()
