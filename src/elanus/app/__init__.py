"""The outermost layer: settings, the composition root, the command line, embedded mode and the demo.

Everything that belongs to the process rather than to a role is here: signals, ports and child processes. Roles are
constructed here from one frozen `Settings`, which is read once at startup.
"""
