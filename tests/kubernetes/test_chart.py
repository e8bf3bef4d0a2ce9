"""The Helm chart in a real Kubernetes (`guest.py`): installs, the ways in, and operations under load.

`make test-kubernetes` runs these. Each test runs alone too: `make test-kubernetes ARGS="-k default_install"`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from elanus import __version__
from elanus.nodes.cluster.protocol_version import NEWEST_VERSION
from tests.cluster.strict_load import StrictLoad
from tests.kubernetes.guest import (
    GUEST,
    GUEST_PORTS,
    HOME,
    HOST,
    HOST_PORTS,
    NODE,
    WAIT_S_MAX,
    CommandError,
    Kubernetes,
    kubernetes,
    run,
    wait_until,
)
from tests.kubernetes.image import build_archive
from tests.kubernetes.release import Release, namespace
from tests.support.certificates import Authority
from tests.support.releases import PACKAGE, next_release, previous_release
from tests.support.services import BUCKET, s3_environment

pytestmark = [pytest.mark.extended, pytest.mark.soak]

ROLES = ("coordinator", "streaming", "query", "data", "proxy")
ON_NODE_PORT = json.dumps({"spec": {"ports": [{"port": 19530, "nodePort": GUEST_PORTS["node_port"]}]}})
PAUSE_S = 3.0
"""Between the turns of each client, which leaves the emulated cores time for the operations."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    """Run Kubernetes with an image of this checkout, tagged with its version, and `elanus:next`."""
    assert (HOME / "disk.img").exists(), "run `make test-kubernetes`, which builds the guest"
    with kubernetes() as running:
        if "elanus:next" not in running.ssh("ctr -n k8s.io images list -q"):
            directory = tmp_path_factory.mktemp("images")
            archive = build_archive(directory, {__version__: PACKAGE, "next": next_release(directory / "source")})
            running.ssh("ctr -n k8s.io images import -", archive)
        yield running


def local_volume(cluster: Kubernetes, name: str) -> None:
    """Provide a volume for one claim, since the guest has no storage provisioner."""
    cluster.ssh(f"mkdir -p /volumes/{name}")
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}
    spec = {
        "capacity": {"storage": "10Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": f"/volumes/{name}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
    }
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}
    run("kubectl", "create", "-f-", provided=json.dumps(volume))


@contextmanager
def traefik(cluster: Kubernetes, *flags: str) -> Iterator[str]:
    """Run Traefik in the guest, and yield its URI."""
    quiet = ("--global.checknewversion=false", "--global.sendanonymoususage=false")
    port = f"--entrypoints.websecure.address=:{GUEST_PORTS['ingress']}"
    process_id = cluster.spawn("traefik", *quiet, port, *flags)
    try:
        yield f"https://localhost:{cluster.ports['ingress']}"
    finally:
        cluster.ssh(f"kill -9 {process_id}")


def use(uri: str, token: str, authority: Path | None = None) -> StrictLoad:
    """Wait until `uri` leads to Elanus, then write and read there by gRPC and by REST."""
    trusted = () if authority is None else ("--cacert", authority)
    request = ("--oauth2-bearer", token, "--json", "{}", f"{uri}/v2/vectordb/collections/list")
    wait_until(lambda: '"code":0' in run("curl", "-sSf", "-m60", "--noproxy", "*", *trusted, *request), f"{uri} serves")
    load = StrictLoad(uri, PAUSE_S, authority, token)
    load.create()
    load.by_grpc()
    load.by_rest()
    load.check()
    return load


def test_default_install_passes_its_test_and_keeps_its_data(cluster: Kubernetes) -> None:
    with namespace(cluster) as release:
        local_volume(cluster, release.namespace)
        assert "/ui" in release.install()
        assert release.pods() == ["elanus-0"]
        assert "wrote 100 rows" in release.test()

        release.kubectl("expose", "service/elanus", "--name=outside", "--type=NodePort", "--overrides", ON_NODE_PORT)
        load = use(release.uri, token := release.read_token())
        release.helm("uninstall", "elanus", "--wait", "--cascade=foreground")
        release.install()
        assert release.read_token() == token
        use(release.uri, token)
        load.check()
        release.check_no_restarts()


def test_api_server_accepts_an_upgrade_of_the_previous_chart_with_all_options(
    cluster: Kubernetes, tmp_path: Path
) -> None:
    """The pods are admitted, but match no node, so they cost the guest nothing."""
    stores = "meta=etcd://etcd:2379/elanus,store=s3://bucket/elanus,nodeSelector.exists=nowhere"
    with_access = r"settings.access\.enabled=true"
    options = ["ingress.enabled=true,ingress.host=localhost", "networkPolicy.enabled=true", with_access]
    options += [f"roles.{role}.autoscaling.enabled=true" for role in ("proxy", "query")]
    options += ["backup.enabled=true,backup.location=s3://bucket/backups", "monitoring.dashboard.enabled=true"]
    with namespace(cluster) as release:
        release.helm("install", "elanus", previous_release(tmp_path / "chart", "deploy/helm"), "--set", stores)
        wait_until(lambda: len(release.pods()) == 9, "the pods are admitted")
        with pytest.raises(CommandError, match="this release is a cluster"):
            release.helm("upgrade", "elanus", release.chart, "--set", r"settings.access\.enabled=false")
        upgrade = ("upgrade", "elanus", release.chart, "--reset-then-reuse-values")
        with pytest.raises(CommandError, match="an upgrade must say"):
            release.helm(*upgrade)
        with pytest.raises(CommandError, match="would bypass access control"):
            release.helm(*upgrade, "--set", with_access)
        release.helm(*upgrade, "--set", ",".join(options))
        release.kubectl("create", "job", "now", "--from=cronjob/elanus-backup")

        def components() -> set[str]:
            pods = json.loads(release.kubectl("get", "pods", "-o", "json"))["items"]
            new = [pod for pod in pods if not pod["spec"]["enableServiceLinks"]]
            return {pod["metadata"]["labels"]["app.kubernetes.io/component"] for pod in new}

        wait_until(lambda: components() == {*ROLES, "backup"}, "the new chart's pods are admitted")
        assert len(release.kubectl("get", "hpa,networkpolicy,ingress", "-o", "name").split()) == 5


@pytest.fixture(scope="class")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="class")
def release(cluster: Kubernetes, authority: Authority) -> Iterator[Release]:
    with namespace(cluster) as release:
        s3 = s3_environment(0) | {"AWS_ENDPOINT_URL": f"http://{HOST}:{HOST_PORTS['s3']}"}
        release.kubectl("create", "secret", "generic", "s3", *(f"--from-literal={k}={v}" for k, v in s3.items()))
        pair = authority.issue("server")
        release.kubectl("create", "secret", "tls", "tls", "--cert", pair.certificate, "--key", pair.key)
        small = {"replicas": 1, "resources": {"requests": {"cpu": "50m", "memory": "256Mi"}}}
        values: dict[str, Any] = {
            "meta": f"etcd://{HOST}:{HOST_PORTS['etcd']}/{release.namespace}",
            "store": f"s3://{BUCKET}/{release.namespace}",
            "credentialsSecret": "s3",
            "roles": dict.fromkeys(ROLES, small),
            "service": {"type": "NodePort", "nodePort": GUEST_PORTS["node_port"]},
            "ingress": {"enabled": True, "host": "localhost", "tlsSecret": "tls"},
            "backup": {"enabled": True, "location": f"s3://{BUCKET}/backups-{release.namespace}"},
            # Emulation makes everything some twenty times slower.
            "settings": {
                "access.enabled": True,
                "cluster.lease_s": 60,
                "cluster.rollback_window_s": 0,
                "log.pchannel_count": 2,
            },
            "probes": {"startup": {"periodSeconds": 15}},  # Each failed probe costs the emulated kubelet an API call.
            "terminationGraceSeconds": 300,
            "drainSeconds": 30,
        }
        release.install(values)
        yield release


@pytest.fixture(scope="class")
def load(release: Release) -> StrictLoad:
    return use(release.uri, release.read_token())


class TestCluster:
    """One cluster under the release name `elanus`, with one pod per role."""

    @pytest.fixture(autouse=True)
    def no_restarts(self, release: Release) -> Iterator[None]:
        yield
        release.check_no_restarts()

    def test_helm_test(self, release: Release) -> None:
        assert len(release.pods()) == len(ROLES)
        assert "wrote 100 rows" in release.test()

    def test_node_port(self, load: StrictLoad) -> None:
        load.check()

    def test_memory_limit_is_the_budget(self, release: Release) -> None:
        (pod,) = release.pods("query")
        code = "from elanus.app.config.memory import MemorySettings as M; print(M().limit_bytes())"
        assert int(release.kubectl("exec", pod, "--", "python", "-c", code)) == 512 << 20

    @pytest.mark.parametrize("provider", ["kubernetesingressnginx", "kubernetesingress"])
    def test_ingress_with_tls(self, cluster: Kubernetes, release: Release, authority: Authority, provider: str) -> None:
        """Traefik's first provider reads ingress-nginx's annotations; its second needs one on the Service."""
        controller, flags = "k8s.io/ingress-nginx", [f"--providers.{provider}"]
        if provider == "kubernetesingress":
            controller = "traefik.io/ingress-controller"
            flags.append("--entrypoints.websecure.http.tls=true")
            release.upgrade(
                {"service": {"annotations": {"traefik.ingress.kubernetes.io/service.serversscheme": "h2c"}}}
            )
        kind = {"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "nginx"}}
        run("kubectl", "replace", "--force", "-f-", provided=json.dumps({**kind, "spec": {"controller": controller}}))
        with traefik(cluster, *flags) as uri:
            load = use(uri, release.read_token(), authority.certificate)
            load.client.drop_collection(load.name)

    def test_lvs(self, cluster: Kubernetes, release: Release) -> None:
        """LVS in NAT mode, with round robin over two proxies."""
        virtual = f"-t {GUEST}:{GUEST_PORTS['lvs']}"
        release.scale("proxy", 2)
        # Unless IPVS keeps its connections tracked, kube-proxy's firewall drops the replies as invalid.
        cluster.ssh(f"sysctl -qw net.ipv4.vs.conntrack=1; ipvsadm -A {virtual} -s rr")
        try:
            for pod in release.pods("proxy"):
                address = release.kubectl("get", "pod", pod, "-o", "jsonpath={.status.podIP}")
                cluster.ssh(f"ipvsadm -a {virtual} -r {address}:19530 -m")
            load = use(f"http://127.0.0.1:{cluster.ports['lvs']}", release.read_token())
            load.client.drop_collection(load.name)
            # The last rows are the real servers, and their third column counts connections.
            counts = f"ipvsadm -Ln --stats {virtual} | tail -2 | awk '$3 > 0' | wc -l"
            wait_until(lambda: int(cluster.ssh(counts)) == 2, "both proxies have had connections")
        finally:
            cluster.ssh(f"ipvsadm -D {virtual}")
            release.scale("proxy", 1)

    def test_backup_job(self, release: Release, load: StrictLoad) -> None:
        release.kubectl("create", "job", "now", "--from=cronjob/elanus-backup")
        release.kubectl("wait", "--for=condition=Complete", "job/now", f"--timeout={WAIT_S_MAX}s")
        assert "copied" in release.kubectl("logs", "job/now")
        release.kubectl("delete", "job/now", "--cascade=foreground")

    @pytest.mark.parametrize("role", ROLES)
    def test_scale_and_delete_under_load(self, release: Release, load: StrictLoad, role: str) -> None:
        """The pod that is deleted is the one that has had all the work."""
        (first,) = release.pods(role)
        with load.running():
            release.scale(role, 2)
            load.wait_turns()
            release.kubectl("delete", "pod", first)
            release.wait_settled()
            load.wait_turns()
            release.scale(role, 1)

    @pytest.mark.parametrize("role", ROLES)
    def test_restart_under_load(self, release: Release, load: StrictLoad, role: str) -> None:
        before = release.pods(role)
        with load.running():
            release.kubectl("rollout", "restart", f"deployment/elanus-{role}")
            release.wait_settled()
        assert release.pods(role) != before

    def test_pod_that_is_deleted_while_it_starts_exits_cleanly(self, cluster: Kubernetes, release: Release) -> None:
        before = release.pods("data")
        release.kubectl("scale", "deployment/elanus-data", "--replicas=2")
        wait_until(lambda: len(release.pods("data")) == 2, "the pod exists")
        (pod,) = set(release.pods("data")) - set(before)
        finalizers = '[{"op": "add", "path": "/metadata/finalizers", "value": %s}]'
        release.kubectl("patch", "pod", pod, "--type=json", "-p", finalizers % '["example.com/keep"]')
        try:
            release.kubectl("wait", "--for=jsonpath={.status.phase}=Running", "pod", pod, f"--timeout={WAIT_S_MAX}s")
            # By then the interpreter has run the first lines, and most imports are still to come.
            loaded = "grep -l _multiarray_umath /proc/$(pgrep -nf 'elanus [r]un data')/maps"
            wait_until(lambda: cluster.ssh(loaded), "the process has loaded NumPy")
            release.kubectl("scale", "deployment/elanus-data", "--replicas=1")
            wait_until(lambda: "terminated" in release.state(pod), "the container has exited")
            assert release.state(pod)["terminated"]["exitCode"] == 0
        finally:
            release.kubectl("patch", "pod", pod, "--type=json", "-p", finalizers % "[]")
        release.wait_settled()

    def test_helm_upgrade_under_load(self, release: Release, load: StrictLoad) -> None:
        """All five roles move to the next release at once, and the protocol version then rises."""
        before = release.pods()
        with load.running():
            release.upgrade({"image": {"tag": "next"}})
            (pod,) = release.pods("coordinator")
            raised = f"protocol.raised active={NEWEST_VERSION + 1}"
            wait_until(lambda: raised in release.kubectl("logs", pod), "the protocol version has risen")
        assert not set(before) & set(release.pods())
