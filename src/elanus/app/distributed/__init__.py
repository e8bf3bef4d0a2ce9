"""The processes of a cluster: one role each, and a supervisor that runs them locally."""
