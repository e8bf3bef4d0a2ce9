"""Schema functions, which compute fields of a row from its other fields, and rerankers, which rescore hits."""
