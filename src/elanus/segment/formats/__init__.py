"""The file formats of sealed segments."""
