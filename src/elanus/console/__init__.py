"""The web console: its page in `static/`, and the jobs that its routes (`wire.console`) run in worker processes."""
