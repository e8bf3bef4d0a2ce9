"""In-memory and fault-injecting implementations of the runtime, the stores and the network."""
