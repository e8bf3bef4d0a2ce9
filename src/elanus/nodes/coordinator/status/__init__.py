"""Builds the status report of a store from the coordinator's state and the nodes' answers."""
