"""The WAL on a message queue: Kafka or Pulsar."""
