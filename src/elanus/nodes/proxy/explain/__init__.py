"""EXPLAIN ANALYZE and why-not: diagnoses of reads, made by running them."""
