"""Grows each list and text of the reads, and of the calls that need no privilege, on a server with little memory."""
