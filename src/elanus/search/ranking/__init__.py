"""Changes the order of hits: fusion, boosts and function chains."""
