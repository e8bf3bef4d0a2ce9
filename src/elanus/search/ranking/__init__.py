"""Reranking of hits: fusion, boosts and function chains."""
