"""Refuses a port through which other machines would be let in, unless the settings ask for that.

The commands call these checks first, so that a refused start binds and creates nothing. The metrics port serves no
rows, and is not checked.
"""

from __future__ import annotations

from elanus.app.config.settings import ROOT_PASSWORD_VARIABLE, ServerSettings, Settings, SettingsError
from elanus.base.addresses import is_loopback


def is_network_reachable(server: ServerSettings) -> bool:
    """Return whether other machines can reach the client port."""
    return not server.unix_path and not is_loopback(server.host)


def is_unauthenticated(settings: Settings) -> bool:
    """Return whether other machines can reach the client port without authenticating."""
    return is_network_reachable(settings.server) and not settings.access.enabled and not settings.server.tls_authority


def check_client_port(settings: Settings) -> None:
    """Raise SettingsError if the client port would serve the network without authentication by default."""
    if is_unauthenticated(settings) and not settings.access.may_be_off:
        raise SettingsError(
            f"other machines can reach {settings.server.host}, and access.enabled is not set. To require passwords, "
            f"add --access (or ELANUS_ACCESS_ENABLED=true) and put root's password into {ROOT_PASSWORD_VARIABLE}. To "
            "let everyone read and delete everything, say so with --access false (or ELANUS_ACCESS_ENABLED=false)"
        )


def check_peer_port(settings: Settings) -> None:
    """Raise SettingsError if a node's port for other nodes would serve the network without authentication, unasked.

    A node that was not given `access.enabled` is refused too. Only proxies and coordinators must agree on that setting,
    so its cluster may have access control.
    """
    access, cluster = settings.access, settings.cluster
    if cluster.unix_path or is_loopback(cluster.host) or cluster.tls_certificate or cluster.network_is_private:
        return
    if access.may_be_off and not access.enabled:
        return
    otherwise = "" if access.enabled else ". In a cluster without access control, say so with --access false"
    raise SettingsError(
        f"other machines can reach the port between nodes on {cluster.host}, which bypasses access control. Set "
        "cluster.tls_certificate, cluster.tls_key and cluster.tls_authority, or set cluster.network_is_private=true "
        f"if a firewall admits only the cluster's processes{otherwise}"
    )
