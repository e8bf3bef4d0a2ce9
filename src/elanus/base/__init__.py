"""Foundations with no database logic: the injected runtime, errors, limits and telemetry."""
