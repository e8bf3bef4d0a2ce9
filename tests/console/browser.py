"""Drives the console in headless Chromium, for the tests, the screenshots and the scale benchmark."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

AXE = Path(__file__).resolve().parents[2] / "tools" / "console" / "node_modules" / "axe-core" / "axe.min.js"
WAIT_MS_MAX = 120_000
_FLAGS = ("--disable-gpu", "--disable-quic", "--font-render-hinting=none")
_BROWSERS = ("chromium", "chromium-browser", "google-chrome")
_KEEP_TOASTS = "{ const set = setTimeout; window.setTimeout = (run, ms) => ms > 3000 ? 0 : set(run, ms); }"
"""Drops long timers, so that a slow machine cannot miss a message that would disappear."""
_FILES = """texts => {
  const data = new DataTransfer();
  for (const [name, text] of Object.entries(texts)) data.items.add(new File([text], name));
  return data;
}"""
_AXE_RUN = """async () => {
  Object.defineProperty(document, "hidden", { value: true, configurable: true }); // Live views stop updating.
  const { violations } = await axe.run({ preload: false, resultTypes: ["violations"] });
  delete document.hidden;
  return violations;
}"""


@contextmanager
def chromium() -> Iterator[Browser]:
    """Start the browser that $CHROMIUM names, or that is on the PATH."""
    path = os.environ.get("CHROMIUM") or next(filter(None, map(shutil.which, _BROWSERS)), None)
    assert path, "install Chromium, or name it in $CHROMIUM"
    expect.set_options(timeout=WAIT_MS_MAX)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=path, args=_FLAGS)
        try:
            yield browser
        finally:
            browser.close()


class Tab:
    """One browser tab with a profile of its own. `errors` collects what the browser's console shows as an error."""

    def __init__(self, browser: Browser, uri: str, **options: Any) -> None:
        self.uri = uri
        self.errors: list[str] = []
        self.page: Page = browser.new_context(**{"viewport": {"width": 1360, "height": 860}, **options}).new_page()
        self.page.set_default_timeout(WAIT_MS_MAX)
        self.page.add_init_script(_KEEP_TOASTS)
        self.page.on("console", lambda message: self.errors.append(message.text) if message.type == "error" else None)
        self.page.on("pageerror", lambda error: self.errors.append(str(error.stack)))

    def open(self, view: str) -> None:
        """Go to a view, such as `/collections`, and wait until it has its data."""
        if self.page.url.startswith(f"{self.uri}/ui/"):
            self.page.evaluate("view => import('./lib/router.js').then(router => router.navigate('#' + view))", view)
            self.page.evaluate("new Promise(resolve => setTimeout(resolve))")  # The event follows in a later task.
        else:
            self.page.goto(f"{self.uri}/ui/#{view}")
        self.settle()

    def settle(self) -> None:
        """Wait until nothing on the page is loading."""
        self.page.locator("body:has(h1):not(:has([aria-busy], .loading))").wait_for(state="attached")

    def button(self, name: str) -> Locator:
        """Return the button with this name, in the topmost dialog if one is open."""
        return self._scope().get_by_role("button", name=name, exact=True)

    def field(self, label: str) -> Locator:
        """Return the control with this label, in the topmost dialog if one is open."""
        return self._scope().get_by_label(label, exact=True)

    def _scope(self) -> Locator:
        return self.page.locator("body, dialog[open]").last

    def shows(self, text: str) -> None:
        """Wait until the page shows this text."""
        expect(self.page.locator("body")).to_contain_text(text)

    def sign_in(self, user: str, password: str) -> None:
        self.field("User").fill(user)
        self.field("Password").fill(password)
        self.button("Sign in").click()

    def drop_files(self, texts: dict[str, str]) -> None:
        """Drop files with these names and texts on the page."""
        self.page.dispatch_event("body", "drop", {"dataTransfer": self.page.evaluate_handle(_FILES, texts)})

    def check_accessible(self) -> None:
        """Assert that axe-core finds no violation of WCAG 2.1 AA or of its best practices."""
        assert AXE.exists(), "run `npm install --prefix tools/console`"
        self.settle()
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(AXE.read_text(encoding="utf-8"))
        found = self.page.evaluate(_AXE_RUN)
        problems = [f"{one['id']}: {node['html']} {node['failureSummary']}" for one in found for node in one["nodes"]]
        assert not problems, f"{self.page.url}\n" + "\n".join(problems[:10])


OpenTab = Callable[..., Tab]


def keys_shown(tab: Tab, container: str = "tbody") -> list[str]:
    tab.settle()
    return list(tab.page.locator(f"{container} .link").evaluate_all("links => links.map(link => link.dataset.key)"))


def go_to(tab: Tab, name: str) -> None:
    """Click a link of the navigation or a collection's tab, and wait for the view."""
    link = tab.page.get_by_role("navigation").get_by_role("link", name=name, exact=True)
    link.click()
    expect(link).to_have_attribute("aria-current", "page")
    tab.settle()


def confirm(tab: Tab, button: str, message: str) -> None:
    tab.button(button).click()
    tab.shows(message)
    tab.settle()


def open_as(tab: Tab, login: str, view: str) -> Tab:
    """Sign in with `USER:PASSWORD`, and wait for the view."""
    tab.open(view)
    tab.sign_in(*login.split(":"))
    expect(tab.button("Sign out")).to_be_visible()
    tab.settle()
    return tab
