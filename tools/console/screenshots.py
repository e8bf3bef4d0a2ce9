"""Takes screenshots of the console with the demo data: `python -m tools.console.screenshots [--all DIR]`.

By default it renews the pictures of the README and the manual. With `--all`, it saves every view in light, dark and
narrow form, to be looked at after a change. The page uses the fonts Inter and JetBrains Mono if they are installed.
"""

from __future__ import annotations

import argparse
import tempfile
import time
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
    **{name: f"/{name}" for name in ("collections", "import", "slow-queries", "recall", "access", "settings")},
    "overview": "/",
}
LOOKS: dict[str, dict[str, Any]] = {
    "light": {},
    "dark": {"color_scheme": "dark"},
    "narrow": {"viewport": {"width": 390, "height": 844}},
}


def capture(browser: Browser, uri: str, options: dict[str, Any], paths: dict[str, Path]) -> None:
    """Save the named views. Raises AssertionError if the browser's console shows an error."""
    tab = Tab(browser, uri, **options)
    tab.open(VIEWS["search"])  # The first search loads libraries, which would dominate its timeline.
    for name, path in paths.items():
        tab.open(VIEWS[name])
        if name == "map":
            tab.page.locator(".categories button").first.wait_for()
        tab.page.screenshot(path=path, animations="disabled")
        print(path)
    assert not tab.errors, tab.errors
    tab.page.context.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--all", metavar="DIR", type=Path, help="save every view here")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="elanus-console-") as directory, chromium() as browser:
        server = LocalServer(Path(directory), anew=True)
        try:
            uri = server.wait_ready().uri
            rest(uri, "elanus/demo/load")
            while rest(uri, "elanus/status")["jobs"]:
                time.sleep(0.5)
            if given.all:
                for look, options in LOOKS.items():
                    capture(browser, uri, options, {name: given.all / f"{name}-{look}.png" for name in VIEWS})
            else:
                sharp = {"device_scale_factor": 1.5, "viewport": {"width": 1360, "height": 800}}
                capture(browser, uri, sharp, {"search": IMAGES / "console-search.png"})
                capture(browser, uri, sharp | LOOKS["dark"], {"map": IMAGES / "console-map.png"})
        finally:
            server.kill()


if __name__ == "__main__":
    main()
