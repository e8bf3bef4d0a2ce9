"""Parses strings, and infers the types of columns."""
