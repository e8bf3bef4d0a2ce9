"""Restore planning and snapshot export, shared by the roles and the command line."""
