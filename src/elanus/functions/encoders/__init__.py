"""Runs embedding and reranking models from the Hugging Face hub or a directory, without torch or a model's own code."""
