"""Proposes a collection for a table, or adapts the table to an existing one."""
