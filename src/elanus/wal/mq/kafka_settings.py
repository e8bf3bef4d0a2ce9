"""The Kafka topic configuration that the WAL needs for durability, and the checks of existing topics."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

REPLICAS: Final = 3
COPIES_MIN: Final = 2
"""Number of brokers that must have a message before it is acknowledged."""
_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,200}")
CLIENT_PROPERTIES: Final = (
    "security.protocol",
    "sasl.mechanism",
    "sasl.username",
    "sasl.password",
    "sasl.oauthbearer.method",
    "sasl.oauthbearer.client.id",
    "sasl.oauthbearer.client.secret",
    "sasl.oauthbearer.scope",
    "sasl.oauthbearer.token.endpoint.url",
    "ssl.ca.location",
    "ssl.certificate.location",
    "ssl.key.location",
    "ssl.key.password",
)
"""The librdkafka connection properties that can be set through the environment."""

KEPT: Final = {
    "cleanup.policy": "delete",
    "retention.ms": "-1",
    "retention.bytes": "-1",
    "unclean.leader.election.enable": "false",
}
"""Required topic settings. With other values a topic can lose acknowledged records."""


class KafkaLocation(msgspec.Struct, frozen=True, kw_only=True):
    """The address of the WAL's Kafka topics. `options` are librdkafka connection properties."""

    servers: str
    """HOST:PORT[,HOST:PORT…]"""
    prefix: str
    options: Mapping[str, str] = {}

    def topic(self, pchannel: str) -> str:
        """Return the name of a pchannel's topic."""
        return f"{self.prefix}-{pchannel}"


def is_prefix(prefix: str) -> bool:
    """Return whether this is a valid topic name prefix."""
    return _NAME.fullmatch(prefix) is not None


def client_options(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the client properties set in the environment; KAFKA_SASL_USERNAME sets sasl.username."""
    named = {name: "KAFKA_" + name.upper().replace(".", "_") for name in CLIENT_PROPERTIES}
    return {name: environment[variable] for name, variable in named.items() if environment.get(variable)}


def new_topic(brokers: int) -> tuple[int, dict[str, str]]:
    """Return the replication factor and settings for a new topic on a cluster of this many brokers."""
    replicas = min(REPLICAS, brokers)
    copies = {"min.insync.replicas": str(min(COPIES_MIN, replicas))}
    if replicas == 1:
        copies["flush.messages"] = "1"
    # With CreateTime, Kafka rejects records from a client whose clock is ahead.
    return replicas, {**KEPT, **copies, "message.timestamp.type": "LogAppendTime"}


def faults(replicas: int, settings: Mapping[str, Any]) -> list[str]:
    """Return the changes that the operator must make before a topic with these settings is safe."""
    found = [
        f"{name}={wanted} (now {settings.get(name)})" for name, wanted in KEPT.items() if settings.get(name) != wanted
    ]
    copies = int(settings.get("min.insync.replicas") or 1)
    synced = settings.get("flush.messages") == "1"
    # A broker acknowledges from its page cache, so a second machine must have the message or it must be synced.
    if replicas < COPIES_MIN and not synced:
        found.append(f"a replication factor of {REPLICAS} (now {replicas}), or flush.messages=1 on a single broker")
    if replicas >= COPIES_MIN and copies < COPIES_MIN and not synced:
        found.append(f"min.insync.replicas={COPIES_MIN} (now {copies})")
    return found
