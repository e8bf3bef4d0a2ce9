"""Assigns channels to streaming nodes, and segments to query nodes and resource groups."""
