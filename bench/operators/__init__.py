"""Ordinary calls on a catalogue of products. `bench.parts.operators` is their command."""
