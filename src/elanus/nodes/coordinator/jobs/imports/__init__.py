"""Bulk imports: their jobs, the listing of their files, and their commits."""
