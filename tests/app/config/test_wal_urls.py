"""Parsing of WAL locations from a URL and the environment."""

from __future__ import annotations

import pytest

from elanus.app.config.store_urls import StoreUrlError, kafka_location
from elanus.wal.mq.kafka import KafkaLocation


def test_topics_of_a_url() -> None:
    environment = {
        "KAFKA_SECURITY_PROTOCOL": "SASL_SSL",
        "KAFKA_SASL_USERNAME": "elanus",
        "KAFKA_SASL_PASSWORD": "p@ss/word",
        "KAFKA_SSL_CA_LOCATION": "",
        "KAFKA_PORT": "tcp://10.0.0.1:9092",  # Kubernetes sets it for a service named kafka
    }
    location = kafka_location("kafka://one:9093,two/prod.search", environment)
    options = {"security.protocol": "SASL_SSL", "sasl.username": "elanus", "sasl.password": "p@ss/word"}
    assert location == KafkaLocation(servers="one:9093,two:9092", prefix="prod.search", options=options)
    assert location.topic("elanus-dml_0") == "prod.search-elanus-dml_0"


@pytest.mark.parametrize(
    "url", ["kafka://one:9092", "kafka:///x", "kafka://one/a/b", "kafka://one/ä", "kafka://u:secret@one/x"]
)
def test_invalid_kafka_url_is_rejected(url: str) -> None:
    with pytest.raises(StoreUrlError, match="HOST:PORT") as refusal:
        kafka_location(url, {})
    assert "secret" not in refusal.value.message
