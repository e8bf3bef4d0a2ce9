"""Captures backup points, pins their files and commits restores."""
