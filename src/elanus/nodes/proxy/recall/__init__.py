"""Live recall: samples of real searches, repeated exactly, and the search effort that meets a target."""
