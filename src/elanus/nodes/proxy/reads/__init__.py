"""Searches and queries. `reader` calls the shards; the other modules plan the reads and process the results."""
