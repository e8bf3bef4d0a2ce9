"""Checks a table's rows, compares them with the stored ones, writes and deletes."""
