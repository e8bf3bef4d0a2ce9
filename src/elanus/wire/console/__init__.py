"""The server's side of the web console: its static files, and the REST routes that only it needs.

No route keeps state between requests, so any proxy behind a load balancer can serve any of them. Routes reach
collections through ordinary calls, with the caller's privileges. Parsing, formatting and projecting run in worker
processes, whose code is in `elanus.console`.
"""
