"""Opens a link in the user's web browser."""

from __future__ import annotations

import threading
from importlib import import_module


def open_in_browser(link: str) -> None:
    """Start the default browser, if there is one, without waiting: some browsers return only when they are closed."""
    threading.Thread(target=import_module("webbrowser").open, args=(link,), daemon=True).start()
