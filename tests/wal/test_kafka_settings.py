"""Validation of Kafka topic settings, and the changes that errors suggest."""

from __future__ import annotations

import pytest

from elanus.wal.mq.kafka import new_topic, unsafe_settings


@pytest.mark.parametrize(("brokers", "replicas", "copies"), [(1, 1, "1"), (2, 2, "2"), (3, 3, "2"), (9, 3, "2")])
def test_new_topic_settings_are_safe(brokers: int, replicas: int, copies: str) -> None:
    factor, settings = new_topic(brokers)
    assert (factor, settings["min.insync.replicas"]) == (replicas, copies)
    assert unsafe_settings(factor, settings) == []


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("cleanup.policy", "compact"),
        ("cleanup.policy", "compact,delete"),
        ("retention.ms", "604800000"),
        ("retention.bytes", "1000"),
        ("min.insync.replicas", "1"),
        ("unclean.leader.election.enable", "true"),
    ],
)
def test_unsafe_topic_error_names_the_setting(setting: str, value: str) -> None:
    factor, settings = new_topic(3)
    (fault,) = unsafe_settings(factor, {**settings, setting: value})
    assert fault.startswith(f"{setting}=") and f"(now {value})" in fault


def test_single_replica_requires_flush_per_message() -> None:
    settings = new_topic(3)[1]
    (fault,) = unsafe_settings(1, settings)  # min.insync.replicas=2 has no effect with a single replica
    assert "replication factor of 3 (now 1)" in fault and "flush.messages=1" in fault
    assert unsafe_settings(1, {**settings, "flush.messages": "1"}) == []
