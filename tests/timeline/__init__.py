"""What a timestamp shows never changes, and a long read ends."""
