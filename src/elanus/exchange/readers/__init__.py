"""Reads the files of a table as chunks of columns, with one reader for each format."""
