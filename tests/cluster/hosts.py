"""Cluster hosts as network namespaces on a bridge, for real network partitions.

Needs root, `ip` and `nft`. Hosts reach loopback services at the bridge's address: packets to a published port are
forwarded to 127.0.0.1. A cut silently drops packets in both directions at one host.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import shutil
import subprocess
from pathlib import Path
from typing import NoReturn

import pytest

ZONE_BRIDGE = "zone"
_CLONE_NEWNET = 0x40000000
_NUMBERS = itertools.count(1)


def run(*words: str) -> None:
    """Run a command, failing the test with its error output."""
    done = subprocess.run(words, capture_output=True, text=True)
    assert done.returncode == 0, f"{' '.join(words)}: {done.stderr}"


def enter_namespace(name: str) -> None:
    """Move the calling thread into a network namespace."""
    with open(f"/run/netns/{name}", "rb") as space:
        assert ctypes.CDLL(None).setns(space.fileno(), _CLONE_NEWNET) == 0


def lacking(reason: str) -> NoReturn:
    """Skip the test, or fail it in CI, which can install what is missing."""
    pytest.fail(reason) if os.environ.get("CI") and os.geteuid() == 0 else pytest.skip(reason)


def need_hosts() -> None:
    """Skip the test where namespaces cannot be made."""
    if os.geteuid() != 0:
        lacking("needs root for network namespaces")
    for tool, package in (("ip", "iproute2"), ("nft", "nftables")):
        if shutil.which(tool) is None:
            lacking(f"needs {tool}: apt-get install {package}")


class Hosts:
    """A bridge with hosts on it. `gateway` is the address of the machine itself."""

    def __init__(self) -> None:
        self._id = f"{os.getpid() % 10000}x{next(_NUMBERS)}"
        self._net = f"10.{77 + os.getpid() % 100}.{next(_NUMBERS) % 250}"
        self.gateway = f"{self._net}.1"
        self.bridge = f"el{self._id}"
        self._table = f"elanus_{self._id}"
        self._hosts: dict[str, str] = {}
        run("ip", "link", "add", self.bridge, "type", "bridge")
        run("ip", "addr", "add", f"{self.gateway}/24", "dev", self.bridge)
        run("ip", "link", "set", self.bridge, "up")
        Path(f"/proc/sys/net/ipv4/conf/{self.bridge}/route_localnet").write_text("1")
        run("nft", "add", "table", "ip", self._table)
        run("nft", "add", "chain", "ip", self._table, "in", "{ type nat hook prerouting priority -100; }")

    def publish(self, port: int) -> str:
        """Expose a port of 127.0.0.1 to the hosts and return the address they should use."""
        rule = f"iifname {self.bridge} tcp dport {port} dnat to 127.0.0.1:{port}"
        run("nft", "add", "rule", "ip", self._table, "in", *rule.split())
        return f"{self.gateway}:{port}"

    def add(self, name: str, zone: str = "") -> str:
        """Add a host, on the machine's bridge or in a `zones.Zone` of that name, and return its address."""
        number = len(self._hosts) + 2
        space, address = self.space(name), f"{self._net}.{number}"
        near, far = f"v{self._id}-{number}", f"w{self._id}-{number}"
        run("ip", "netns", "add", space)
        run("ip", "link", "add", near, "type", "veth", "peer", "name", far)
        run("ip", "link", "set", far, "netns", space)
        if zone:
            run("ip", "link", "set", near, "netns", zone)
            run("ip", "-n", zone, "link", "set", near, "master", ZONE_BRIDGE, "up")
        else:
            run("ip", "link", "set", near, "master", self.bridge, "up")
        inside = ("ip", "-n", space)
        run(*inside, "addr", "add", f"{address}/24", "dev", far)
        run(*inside, "link", "set", far, "up")
        run(*inside, "link", "set", "lo", "up")
        nft = self._nft(name)
        run(*nft, "add", "table", "ip", "cut")
        for chain, hook in (("in", "input"), ("out", "output")):
            run(*nft, "add", "chain", "ip", "cut", chain, f"{{ type filter hook {hook} priority 0; }}")
        self._hosts[name] = address
        return address

    def address(self, name: str) -> str:
        """Return a host's address."""
        return self._hosts[name]

    def prefix(self, name: str) -> list[str]:
        """Return the prefix that runs a command on the host."""
        return ["ip", "netns", "exec", self.space(name)]

    def cut(self, name: str, other: str) -> None:
        """Drop all traffic between the host and another host or `ADDRESS:PORT`."""
        address, _, port = self._hosts.get(other, other).partition(":")
        ports = (["tcp", "sport", port], ["tcp", "dport", port]) if port else ([], [])
        run(*self._nft(name), "add", "rule", "ip", "cut", "in", "ip", "saddr", address, *ports[0], "drop")
        run(*self._nft(name), "add", "rule", "ip", "cut", "out", "ip", "daddr", address, *ports[1], "drop")

    def block_port(self, name: str, port: int) -> None:
        """Drop the other hosts' packets to this port of the host, as a wrong firewall rule does."""
        rule = f"iifname != lo ip saddr != {self.gateway} tcp dport {port} drop"
        run(*self._nft(name), "add", "rule", "ip", "cut", "in", *rule.split())

    def mend(self, name: str) -> None:
        """Undo all cuts at the host."""
        run(*self._nft(name), "flush", "table", "ip", "cut")

    def space(self, name: str) -> str:
        """Return the name of a host's network namespace."""
        return f"el{self._id}-{name}"

    def _nft(self, name: str) -> list[str]:
        return [*self.prefix(name), "nft"]

    def close(self) -> None:
        """Remove all hosts and the bridge. Their processes must have exited."""
        for name in self._hosts:
            run("ip", "netns", "del", self.space(name))
        run("nft", "delete", "table", "ip", self._table)
        run("ip", "link", "del", self.bridge)
