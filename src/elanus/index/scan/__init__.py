"""Exhaustive search, exact or on quantized vectors with refinement."""
