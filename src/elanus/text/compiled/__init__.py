"""Calls of the text kernel (`text.native`) for text match filters, each with a NumPy fallback."""
