"""A release of the chart, named `elanus`, in a namespace of its own."""

from __future__ import annotations

import base64
import json
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.kubernetes.guest import STATE, WAIT_S_MAX, Kubernetes, run, wait_until

SERVERS = "app.kubernetes.io/name=elanus,app.kubernetes.io/component notin (test, backup)"


@dataclass(frozen=True)
class Release:
    """Operates the release through `helm` and `kubectl`. Each operation returns once the pods have settled."""

    cluster: Kubernetes
    namespace: str
    chart = Path(__file__).resolve().parents[2] / "deploy/helm/elanus"

    @property
    def uri(self) -> str:
        """The URI of the NodePort."""
        return f"http://127.0.0.1:{self.cluster.ports['node_port']}"

    def read_token(self) -> str:
        """Return root's token, with the password that the chart has generated."""
        encoded = self.kubectl("get", "secret", "elanus-root-password", "-o", "jsonpath={.data.ELANUS_ROOT_PASSWORD}")
        return f"root:{base64.b64decode(encoded).decode()}"

    def kubectl(self, *words: object) -> str:
        return run("kubectl", "--namespace", self.namespace, *words)

    def helm(self, *words: object, provided: str = "") -> str:
        return run("helm", "--namespace", self.namespace, f"--timeout={WAIT_S_MAX}s", *words, provided=provided)

    def install(self, values: dict[str, Any] | None = None) -> str:
        """Install the chart, and return its notes."""
        notes = self.helm("install", "elanus", self.chart, *(["-f-"] if values else []), provided=json.dumps(values))
        self.cluster.publish_name(self.namespace, "elanus")
        self.wait_settled()
        return notes

    def upgrade(self, values: dict[str, Any]) -> None:
        """Upgrade the release with these values added to its own."""
        self.helm("upgrade", "elanus", self.chart, "--reset-then-reuse-values", "-f-", provided=json.dumps(values))
        self.wait_settled()

    def test(self) -> str:
        """Run `helm test`, and return its output with the log of its pod."""
        return self.helm("test", "elanus", "--logs")

    def scale(self, role: str, replicas: int) -> None:
        self.kubectl("scale", f"deployment/elanus-{role}", f"--replicas={replicas}")
        self.wait_settled()

    def _items(self, kinds: str, selector: str = SERVERS) -> list[Any]:
        return list(json.loads(self.kubectl("get", kinds, "--selector", selector, "-o", "json"))["items"])

    def pods(self, role: str = "") -> list[str]:
        """Return the names of the servers' pods, or of one role's."""
        selector = f"app.kubernetes.io/component={role}" if role else SERVERS
        return [pod["metadata"]["name"] for pod in self._items("pods", selector)]

    def wait_settled(self) -> None:
        """Wait until exactly the wanted pods exist, up to date and ready. Fails if a container restarts."""

        def is_settled() -> bool:
            items = self._items("deployments,statefulsets,pods")
            pods = [one for one in items if one["kind"] == "Pod"]
            owners = [one for one in items if one["kind"] != "Pod"]
            self._check_no_restarts(pods)
            return len(pods) == sum(one["spec"]["replicas"] for one in owners) and all(
                one["status"].get("observedGeneration") == one["metadata"]["generation"]
                and one["spec"]["replicas"]
                == one["status"].get("updatedReplicas")
                == one["status"].get("readyReplicas")
                for one in owners
            )

        wait_until(is_settled, "the pods have settled")

    def check_no_restarts(self) -> None:
        """Fail if a server has exited by itself or was killed by a probe."""
        self._check_no_restarts(self._items("pods"))

    @staticmethod
    def _check_no_restarts(pods: list[Any]) -> None:
        for pod in pods:
            for status in pod["status"].get("containerStatuses", ()):
                assert not status["restartCount"], f"{pod['metadata']['name']} restarted: {status['lastState']}"

    def state(self, pod: str) -> dict[str, Any]:
        """Return the state of the pod's container."""
        return dict(json.loads(self.kubectl("get", "pod", pod, "-o", "jsonpath={.status.containerStatuses[0].state}")))


@contextmanager
def namespace(cluster: Kubernetes) -> Iterator[Release]:
    """Yield a release that is not installed yet, under the `restricted` Pod Security Standard.

    The events and the logs of the remaining pods are saved before the namespace is deleted.
    """
    release = Release(cluster, f"test-{uuid.uuid4().hex[:8]}")
    run("kubectl", "create", "namespace", release.namespace)
    run("kubectl", "label", "namespace", release.namespace, "pod-security.kubernetes.io/enforce=restricted")
    try:
        yield release
    finally:
        logs = cluster.ssh(f"tail -n 2000 /var/log/pods/{release.namespace}_*/*/*.log 2>&1 || true")
        (STATE / f"{release.namespace}.log").write_text(release.kubectl("events") + logs)
        # Controllers go first, or they would replace the pods with ones that keep their whole grace period.
        release.kubectl("delete", "deployments,replicasets,statefulsets", "--all", "--cascade=orphan")
        release.kubectl("delete", "all", "--all", "--grace-period=1", "--wait=false")
        run("kubectl", "delete", "namespace", release.namespace)
