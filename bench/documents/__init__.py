"""The data, calls and systems of `bench.parts.documents`."""
