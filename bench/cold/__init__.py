"""The corpus and the two systems of `bench.parts.cold`."""
