"""The write-ahead log: one ordered, durable, single-writer record sequence per pchannel. `log` has the interface."""
