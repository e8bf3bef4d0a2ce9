"""Parses filter text into a syntax tree."""
