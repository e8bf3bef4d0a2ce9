"""Vector columns other than dense floats, and how each is scored."""
