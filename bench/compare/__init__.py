"""The comparison of whole servers that `make bench` runs."""
