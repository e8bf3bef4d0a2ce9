"""Evaluates a bound filter over columns and scalar indexes."""
