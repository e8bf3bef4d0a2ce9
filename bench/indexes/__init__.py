"""The parts of `bench.parts.indexes`."""
