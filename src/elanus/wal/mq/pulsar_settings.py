"""Pulsar connection settings, named as in Pulsar's `client.conf`, and the check of retention policies."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import SplitResult

import msgspec

CLIENT_PROPERTIES: Final = (
    "webServiceUrl",
    "authPlugin",
    "authParams",
    "tlsTrustCertsFilePath",
    "tlsCertificateFilePath",
    "tlsKeyFilePath",
    "tlsEnableHostnameVerification",
)
PULSAR_SCHEMES: Final = {"pulsar": ("http", 8080), "pulsar+ssl": ("https", 8443)}
"""For each URL scheme, the default scheme and port of the admin API on the same host."""
_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,200}")


class PulsarLocation(msgspec.Struct, frozen=True, kw_only=True):
    """The address of the WAL's Pulsar topics, and the credentials. TLS files are paths of PEM files."""

    service_url: str
    """pulsar://HOST:PORT[,HOST:PORT…], or pulsar+ssl://."""
    admin_url: str
    """http://HOST:PORT, or https://."""
    namespace: str
    """TENANT/NAMESPACE"""
    prefix: str
    authority: str = ""
    """CA certificate that signed the servers' certificates; empty for the system trust store."""
    check_host: bool = True
    certificate: str = ""
    private_key: str = ""
    token: str = ""
    token_file: str = ""
    """Read again for each connection."""
    user: str = ""
    password: str = ""

    def topic(self, pchannel: str) -> str:
        """Return the path of a pchannel's topic."""
        return f"{self.namespace}/{self.prefix}-{pchannel}"


def client_properties(environment: Mapping[str, str], file: str) -> dict[str, str]:
    """Parse a `client.conf`, overridden by the environment; PULSAR_AUTH_PARAMS sets authParams."""
    lines = (line.partition("=") for line in file.splitlines() if not line.lstrip().startswith(("#", "!")))
    found = {name.strip(): value.strip() for name, _, value in lines}
    for name in CLIENT_PROPERTIES:
        variable = "PULSAR_" + re.sub("([A-Z])", r"_\1", name).upper()
        found[name] = environment.get(variable) or found.get(name, "")
    return {name: found[name] for name in CLIENT_PROPERTIES if found[name]}


def pulsar_location(url: SplitResult, properties: Mapping[str, str]) -> PulsarLocation:
    """Parse `pulsar://HOST:PORT/TENANT/NAMESPACE/PREFIX`. Raises ValueError with a message for the operator."""
    path = url.path.strip("/").split("/")
    if not url.netloc or "@" in url.netloc or len(path) != 3 or not all(map(_NAME.fullmatch, path)):
        form = f"{url.scheme}://HOST:PORT/TENANT/NAMESPACE/PREFIX, with names made of letters, digits, '.', '_' and '-'"
        raise ValueError(f"{url.geturl().rpartition('@')[2]}: {form}; credentials come from PULSAR_AUTH_PARAMS")
    scheme, port = PULSAR_SCHEMES[url.scheme]
    host = url.netloc.split(",")[0].rpartition(":")[0] or url.netloc
    return PulsarLocation(
        service_url=f"{url.scheme}://{url.netloc}",
        admin_url=properties.get("webServiceUrl", f"{scheme}://{host}:{port}").rstrip("/"),
        namespace="/".join(path[:2]),
        prefix=path[2],
        authority=properties.get("tlsTrustCertsFilePath", ""),
        check_host=properties.get("tlsEnableHostnameVerification") != "false",
        **{
            "certificate": properties.get("tlsCertificateFilePath", ""),
            "private_key": properties.get("tlsKeyFilePath", ""),
            **_identity(properties.get("authPlugin", "token"), properties.get("authParams", "")),
        },
    )


def _identity(plugin: str, parameters: str) -> dict[str, str]:
    """Return the credential fields of a location. Raises ValueError if they are unsupported or malformed."""
    if not parameters:
        return {}
    kind = plugin.rpartition(".")[2].removeprefix("Authentication").lower()
    if kind == "token":
        if parameters.startswith("file:"):
            return {"token_file": "/" + parameters.removeprefix("file:").lstrip("/")}
        return {"token": parameters.removeprefix("token:")}
    if kind == "tls":
        pairs = dict(part.strip().split(":", 1) for part in parameters.split(",") if ":" in part)
        return {"certificate": pairs.get("tlsCertFile", ""), "private_key": pairs.get("tlsKeyFile", "")}
    if kind == "basic":
        try:
            found = msgspec.json.decode(parameters, type=dict[str, str])
            return {"user": found["userId"], "password": found["password"]}
        except msgspec.DecodeError, KeyError:
            raise ValueError('authParams for basic is {"userId": "…", "password": "…"}') from None
    raise ValueError(
        f"authPlugin={plugin} is not served: use AuthenticationToken, AuthenticationTls or AuthenticationBasic"
    )


def unsafe_retention(policies: Mapping[str, Any]) -> str:
    """Return why topics with these policies may lose needed messages and what to set, or "" if they are safe."""
    if policies.get("messageTTL"):
        return f"messages expire after {policies['messageTTL']} seconds: set messageTTL to 0"
    if policies.get("subscriptionExpirationTime"):
        return "idle subscriptions expire, and with them the messages: set subscriptionExpirationTime to 0"
    for name, quota in (policies.get("backlogQuotaMap") or {}).items():
        limits = [quota.get(limit) or -1 for limit in ("limit", "limitSize", "limitTime")]
        if quota.get("policy") == "consumer_backlog_eviction" and max(limits) > 0:
            return f"old messages are evicted: remove the backlog quota {name}"
    inactive = policies.get("inactiveTopicPolicies") or {}
    if (
        inactive.get("deleteWhileInactive")
        and inactive.get("inactiveTopicDeleteMode") != "delete_when_no_subscriptions"
    ):
        return "idle topics are deleted: set inactiveTopicDeleteMode to delete_when_no_subscriptions"
    return ""


def find_stalling_quota(policies: Mapping[str, Any], backlog_bytes: int) -> str:
    """Return which backlog quota can stop the appends to a topic, or "" if none can. Such a topic loses nothing.

    A channel retains up to `backlog_bytes`. It always retains its last entry, which only a later append releases, so
    an idle one exceeds any limit on age, and stays above it.
    """
    for name, quota in (policies.get("backlogQuotaMap") or {}).items():
        size_bytes = quota.get("limitSize", quota.get("limit")) or -1
        if (quota.get("limitTime") or -1) > 0:
            return f"writes stop once the channel has been idle: remove the backlog quota {name}"
        if 0 < size_bytes < backlog_bytes:
            return f"writes stop at {size_bytes:,} bytes, which is below log.bytes_max: remove the backlog quota {name}"
    return ""
