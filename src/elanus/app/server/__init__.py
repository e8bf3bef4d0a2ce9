"""The composition root of a server process: roles, listeners, health, logs and metrics."""
