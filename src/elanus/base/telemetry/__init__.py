"""Structured log events, metrics and event loop lag."""
