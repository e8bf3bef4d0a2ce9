"""The environment variables with which commands log in to a server."""

TLS_VARIABLES = {name: f"ELANUS_TLS_{name.upper()}" for name in ("authority", "certificate", "key", "server_name")}
"""The defaults of the commands' TLS options."""
TOKEN_VARIABLE = "ELANUS_TOKEN"
