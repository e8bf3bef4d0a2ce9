"""What Kafka must be told so that a topic never forgets, and what a topic is asked before it is trusted."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

REPLICAS: Final = 3
COPIES_MIN: Final = 2
"""Brokers that hold a message before it counts as written."""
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
"""What the environment may say about the way to the brokers, by librdkafka's names."""

KEPT: Final = {
    "cleanup.policy": "delete",
    "retention.ms": "-1",
    "retention.bytes": "-1",
    "unclean.leader.election.enable": "false",
}
"""A topic with anything else loses records that were acknowledged."""


class KafkaLocation(msgspec.Struct, frozen=True, kw_only=True):
    """Where the topics are. `options`, by librdkafka's names, say how the brokers are reached."""

    servers: str
    """HOST:PORT[,HOST:PORT…]"""
    prefix: str
    options: Mapping[str, str] = {}

    def topic(self, pchannel: str) -> str:
        """Name of a pchannel's topic."""
        return f"{self.prefix}-{pchannel}"


def is_prefix(prefix: str) -> bool:
    """Whether topics may be named so."""
    return _NAME.fullmatch(prefix) is not None


def client_options(environment: Mapping[str, str]) -> dict[str, str]:
    """The client's properties of the environment: KAFKA_SASL_USERNAME is sasl.username."""
    named = {name: "KAFKA_" + name.upper().replace(".", "_") for name in CLIENT_PROPERTIES}
    return {name: environment[variable] for name, variable in named.items() if environment.get(variable)}


def new_topic(brokers: int) -> tuple[int, dict[str, str]]:
    """Replication factor and settings of a topic that so many brokers can carry."""
    replicas = min(REPLICAS, brokers)
    copies = {"min.insync.replicas": str(min(COPIES_MIN, replicas))}
    if replicas == 1:
        copies["flush.messages"] = "1"
    # Else a record stamped by a client whose clock is ahead is refused.
    return replicas, {**KEPT, **copies, "message.timestamp.type": "LogAppendTime"}


def faults(replicas: int, settings: Mapping[str, Any]) -> list[str]:
    """What has to be changed before a topic with these settings can be trusted; for the operator."""
    found = [
        f"{name}={wanted} (now {settings.get(name)})" for name, wanted in KEPT.items() if settings.get(name) != wanted
    ]
    copies = int(settings.get("min.insync.replicas") or 1)
    synced = settings.get("flush.messages") == "1"
    # A broker acknowledges what is in its page cache: either another machine has it too, or it must be synced.
    if replicas < COPIES_MIN and not synced:
        found.append(f"a replication factor of {REPLICAS} (now {replicas}), or flush.messages=1 on a single broker")
    if replicas >= COPIES_MIN and copies < COPIES_MIN and not synced:
        found.append(f"min.insync.replicas={COPIES_MIN} (now {copies})")
    return found
