"""Takes screenshots of the console with the demo data: `python -m tools.console.screenshots [--all DIR]`.

By default it renews the pictures of the README and the manual. With `--all`, it saves every view in light, dark and
narrow form, to be looked at after a change. The page uses the fonts Inter and JetBrains Mono if they are installed.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from playwright.sync_api import Browser
from tests.console.browser import Tab, chromium
from tests.console.requests import rest
from tests.support.servers import LocalServer

IMAGES = Path(__file__).resolve().parents[2] / "docs" / "images"
DEMO = "/collections/default/debian"
QUESTION = {"q": "chess game with a strong computer opponent"}
VIEWS = {
    "search": f"{DEMO}/search?{urlencode(QUESTION | {'filter': 'installed_size_kb < 50000'})}",
    "map": f"{DEMO}/map?{urlencode(QUESTION)}",
    "compare": f"{DEMO}/search?{urlencode(QUESTION | {'in': 'embedding', 'in2': 'words'})}",
    **{name: f"{DEMO}/{name}" for name in ("data", "schema", "segments")},
    **{
        name: f"/{name}"
        for name in ("collections", "requests", "import", "slow-queries", "recall", "access", "settings")
    },
    "overview": "/",
}
LOOKS: dict[str, dict[str, Any]] = {
    "light": {},
    "dark": {"color_scheme": "dark"},
    "narrow": {"viewport": {"width": 390, "height": 844}},
}
PUBLISHED = {"map": "light", "search": "light"}


def capture(browser: Browser, uri: str, options: dict[str, Any], paths: dict[str, Path]) -> None:
    """Save the named views. Raises AssertionError if the browser's console shows an error."""
    tab = Tab(browser, uri, **options)
    for name, path in paths.items():
        if name == "search":
            tab.open(VIEWS[name])  # The first search loads libraries, which would dominate its timeline.
        tab.open(VIEWS[name])
        if name == "map":
            tab.page.locator(".categories button").first.wait_for()
        tab.page.screenshot(path=path, animations="disabled")
        print(path)
    assert not tab.errors, tab.errors
    tab.page.context.close()


@contextmanager
def demo_server() -> Iterator[str]:
    """Yield the URI of a new server that has loaded and indexed the demo data."""
    with tempfile.TemporaryDirectory(prefix="elanus-console-") as directory:
        server = LocalServer(Path(directory), spawn=True)
        try:
            uri = server.wait_ready().uri
            rest(uri, "elanus/demo/load")
            while rest(uri, "elanus/status")["jobs"]:
                time.sleep(0.5)
            yield uri
        finally:
            server.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--all", metavar="DIR", type=Path, help="save every view here")
    parser.add_argument("--only", choices=VIEWS, help="save only this view")
    parser.add_argument("--server", metavar="URI", help="use this server, which has the demo data")
    provided = parser.parse_args()
    sharp = {"device_scale_factor": 1.5, "viewport": {"width": 1360, "height": 800}}
    if provided.all:
        runs = [(LOOKS[look], {name: provided.all / f"{name}-{look}.png" for name in VIEWS}) for look in LOOKS]
    else:
        runs = [(sharp | LOOKS[look], {name: IMAGES / f"console-{name}.png"}) for name, look in PUBLISHED.items()]
    with nullcontext(provided.server) if provided.server else demo_server() as uri, chromium() as browser:
        for options, paths in runs:
            if requested := {name: path for name, path in paths.items() if provided.only in (None, name)}:
                capture(browser, uri, options, requested)


if __name__ == "__main__":
    main()
