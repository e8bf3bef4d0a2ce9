"""The plan of a read over segments: its steps (`searches`, `queries`) and the two drivers that run them (`drivers`)."""
