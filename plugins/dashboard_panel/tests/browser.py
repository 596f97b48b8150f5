"""Test helpers that open the dashboard in Debian's Chromium and record browser errors and unexpected requests.

Playwright drives the system's browser and installs none of its own. No request can leave this machine: no proxy is
used, and no name is resolved except localhost and the test proxy's, which also points here.
"""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from urllib.parse import urlsplit

from playwright.sync_api import Browser, Page, Request, expect, sync_playwright

from orch_testing.polling import wait_until

CHROMIUM: Final = shutil.which("chromium")
MISSING: Final = "needs Debian's chromium: apt-get install chromium, or `make test` as root"
NAMES: Final = "MAP cluster.example 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE localhost"
FLAGS: Final = ("--disable-gpu", "--no-proxy-server", f"--host-resolver-rules={NAMES}")
WAIT_MS: Final = 60_000.0  # generous, because the machine may be busy
HEIGHT: Final = 900
CHARTS: Final = {
    "overview": ("loss", "evaluated", "throughput", "heatmap", "lanes", "phase_times"),
    "cluster": ("members", "worker_shares", "worker_times", "terms", "heartbeats"),
    "incidents": (),
    "traces": (),  # the waterfall is HTML
    "logs": (),
    "resources": ("memory", "cpu", "host_cpu", "host_memory", "network", "disk"),
    "alerts": (),
    "explore": ("explore",),
}
TIMELESS: Final = ("worker_shares",)  # charts without a time axis
# JavaScript that returns the x of a chart's newest numeric point, or the end of its newest bar; 0 if none.
NEWEST_X: Final = """name => {
  const source = key => Bokeh.documents[0].get_model_by_name(key)
  const data = (source(`${name}:data`) ?? source(`smoothed:overview:${name}`))?.data ?? { right: [] }
  const newest = (xs, ys) => Array.from(xs).findLast((_, i) => Number.isFinite(ys[i])) ?? 0
  return Math.max(0, ...(data.right ?? Array.from(data.xs, (xs, i) => newest(xs, data.ys[i]))))
}"""

expect.set_options(timeout=WAIT_MS)


@contextmanager
def chromium(*flags: str) -> Iterator[Browser]:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=[*FLAGS, *flags])
        try:
            yield browser
        finally:
            browser.close()


def route(link: str, path: str) -> str:
    """Return the URL of `path`, which may have a query, with the token of the printed address `link`."""
    address, _, token = link.partition("?")
    return f"{address}{path}{'&' if '?' in path else '?'}{token}"


class Tab:
    """A browser tab on the dashboard, which collects page errors and unexpected requests in `faults`."""

    def __init__(self, page: Page, address: str) -> None:
        self.page = page
        self.address, _, self._token = address.partition("?")
        self.faults: list[str] = []
        page.set_default_timeout(WAIT_MS)
        page.on("console", lambda message: self._on_console(message.type, message.text))
        page.on("pageerror", lambda error: self.faults.append(f"error: {error.stack or error}"))
        page.on("request", self._note)
        page.on("websocket", lambda socket: self._check(socket.url))

    def open(self, theme: str = "dark") -> None:
        """Load the page and wait until it shows the job."""
        self.page.goto(f"{self.address}?theme={theme}&{self._token}".rstrip("&"))
        self.page.wait_for_selector("html[data-ready=yes]")

    def show(self, name: str) -> None:
        self.page.locator(f'nav a[href="#{name}"]').click()
        expect(self.page.locator(f"#page-{name} h2:visible").first).to_be_visible()
        expect(self.page.locator(f"#page-{name} p.loading:visible")).to_have_count(0)

    def query(self, text: str) -> None:
        """Show a query on the Explore page."""
        self.page.locator(".query input").fill(text)
        self.page.get_by_role("button", name="Show", exact=True).click()
        self.page.wait_for_function("text => decodeURIComponent(location.hash) === `#explore/${text}`", arg=text)

    def is_drawn(self, chart: str) -> None:
        """Assert that the chart has data and a visible size."""
        self.page.wait_for_function(f"name => ({NEWEST_X})(name) > 0", arg=chart)

        def has_size() -> bool:
            box = self.page.locator(f".card-{chart} canvas").first.bounding_box()
            return box is not None and box["height"] > 100 and box["width"] > 200

        wait_until(has_size, f"the chart {chart}", timeout_s=WAIT_MS / 1000, interval_s=0.1)

    def labels(self, chart: str) -> list[str]:
        """Return the tooltips of the chart's lines or bars."""
        script = "name => [...Bokeh.documents.map(d => d.get_model_by_name(`${name}:data`)).find(Boolean).data.label]"
        return list(self.page.evaluate(script, chart))

    def moves(self, *charts: str) -> None:
        """Wait until each of the charts gains a point or bar that is newer than its current ones."""
        before = {chart: self.page.evaluate(NEWEST_X, chart) for chart in charts}
        for chart, newest in before.items():
            self.page.wait_for_function(f"([name, before]) => ({NEWEST_X})(name) > before", arg=[chart, newest])

    def fits(self, width: int) -> None:
        """Resize the window to `width` pixels and wait until the page fits without horizontal scrolling."""
        self.page.set_viewport_size({"width": width, "height": HEIGHT})
        self.page.wait_for_function("width => document.documentElement.scrollWidth <= width", arg=width)

    def close(self) -> None:
        """Close the tab and assert that it recorded no faults."""
        self.faults += self.page.locator("p.failed").all_inner_texts()
        self.page.close()
        assert self.faults == [], "\n".join(self.faults)

    def _on_console(self, kind: str, text: str) -> None:
        if kind in ("error", "warning"):
            self.faults.append(f"console: {text}")

    def _note(self, request: Request) -> None:
        if not request.url.startswith(("data:", "blob:")):
            self._check(request.url)

    def _check(self, url: str) -> None:
        if urlsplit(url).netloc != urlsplit(self.address).netloc:
            self.faults.append(f"a request leaves this server: {url}")
