"""A standalone store that lives in a bucket alone: its ownership, its metadata, its server and its commands."""
