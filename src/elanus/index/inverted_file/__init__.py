"""Inverted file (IVF) indexes and SCANN."""
