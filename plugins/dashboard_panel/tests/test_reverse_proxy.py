"""Browser tests of the dashboard behind a TLS reverse proxy, under another host name and a path prefix."""

import getpass
import re
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, expect

from browser import CHROMIUM, MISSING, Tab, chromium
from orch_dashboard_panel.reverse_proxy import relative
from orch_testing.polling import hang_limit
from proxy import NAME, Proxy, certificate, proxied

DOCS = Path(__file__).parents[3] / "docs/reference/dashboard/README.md"
NGINX = """
daemon off;
user {user};
pid {folder}/pid;
error_log stderr;
events {{}}
http {{
  access_log off;
  client_body_temp_path {folder}; proxy_temp_path {folder}; fastcgi_temp_path {folder}; uwsgi_temp_path {folder};
  scgi_temp_path {folder};
  server {{
    listen 127.0.0.1:{port} ssl;
    ssl_certificate {certificate};
    ssl_certificate_key {key};
    {location}
  }}
}}
"""
START_S = hang_limit(20.0)


@contextmanager
def dashboard(url: str, port: int) -> Iterator[str]:
    """Run the dashboard of a simulated job and yield the URL that it prints."""
    words = [sys.executable, str(Path(__file__).with_name("synthetic.py")), "--url", url, "--port", str(port)]
    pipe = subprocess.PIPE
    with subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, text=True) as child:
        assert child.stdout is not None
        assert child.stdin is not None
        yield child.stdout.readline().strip()
        child.stdin.close()
        child.wait(20)


@contextmanager
def nginx(site: int, folder: Path) -> Iterator[int]:
    """Run nginx with the example configuration from the docs, and yield its port."""
    example = re.search(r"```nginx\n(.*?)```", DOCS.read_text(), re.DOTALL)
    assert example is not None
    location = example[1].replace("127.0.0.1:8080", f"127.0.0.1:{site}")
    files = certificate(folder)
    with socket.create_server(("127.0.0.1", 0)) as held:
        port = held.getsockname()[1]
    configuration = folder / "nginx.conf"
    configuration.write_text(
        NGINX.format(
            user=getpass.getuser(), folder=folder, port=port, certificate=files[0], key=files[1], location=location
        )
    )
    with subprocess.Popen(["nginx", "-e", "stderr", "-p", str(folder), "-c", str(configuration)]) as server:
        try:
            _await(port, server)
            yield port
        finally:
            server.terminate()


def _await(port: int, server: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + START_S
    while server.poll() is None and time.monotonic() < deadline:
        try:
            socket.create_connection(("127.0.0.1", port)).close()
        except ConnectionRefusedError:
            time.sleep(0.05)
        else:
            return
    raise AssertionError("nginx does not listen")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium("--ignore-certificate-errors") as opened:  # the context option does not cover downloads
        yield opened


Start = Callable[[int, Path], AbstractContextManager[int]]
STRIPPED, KEPT = "/user/ann/proxy/8080", "/jobs/demo"
FORMS: dict[str, Start] = {
    "strips the prefix": lambda site, folder: proxied(Proxy(site, STRIPPED, strips=True), folder),
    "keeps the prefix, and hides the name": lambda site, folder: proxied(
        Proxy(site, KEPT, strips=False, host=f"127.0.0.1:{site}"), folder
    ),
    "nginx": nginx,
}


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.thorough
def test_everything_works_behind_a_proxy_that(form: str, browser: Browser, tmp_path: Path) -> None:
    if form == "nginx" and shutil.which("nginx") is None:
        pytest.skip("apt-get install nginx-light")
    with socket.create_server(("127.0.0.1", 0)) as held:
        site = held.getsockname()[1]
    with FORMS[form](site, tmp_path) as port:
        address = f"https://{NAME}:{port}{STRIPPED if form == 'strips the prefix' else KEPT}/"
        said = "" if form == "strips the prefix" else address
        with dashboard(said, site) as printed:
            shown, _, token = printed.partition("?token=")
            assert shown == (said or f"http://localhost:{site}/")
            look_at_everything(browser, address, token)


def look_at_everything(browser: Browser, address: str, token: str) -> None:
    context = browser.new_context()
    tab = Tab(context.new_page(), address)
    with tab.page.expect_console_message(lambda message: "401" in message.text):
        tab.page.goto(address)
    tab.faults.clear()
    expect(tab.page.get_by_text("needs a token")).to_be_visible()
    tab.page.get_by_label("Token").fill(token)
    tab.page.get_by_role("button", name="Open").click()
    tab.page.wait_for_selector("html[data-ready=yes]")
    assert tab.page.url == address
    assert [cookie["path"] for cookie in context.cookies()] == [urlsplit(address).path.rstrip("/")]
    tab.is_drawn("loss")
    tab.moves("loss")  # over the WebSocket
    tab.show("explore")
    with tab.page.expect_download() as steps:
        tab.page.get_by_role("link", name="Steps as CSV").click()
    assert "step,time" in Path(steps.value.path()).read_text(encoding="utf-8-sig").splitlines()[0]
    assert tab.page.evaluate("async () => (await fetch('api/v1/job/')).status") == 200, "a redirect leads here, too"
    body = "{ method: 'POST', headers: { 'content-type': 'application/json' }, body: '{\"matchers\": [\"a=b\"]}' }"
    assert tab.page.evaluate(f"async () => (await fetch('api/v1/silences', {body})).status") == 201
    assert tab.faults == []
    tab.page.goto(address.rstrip("/"))
    tab.page.wait_for_selector("html[data-ready=yes]")
    assert tab.page.url == address
    context.close()


@pytest.mark.parametrize(
    ("path", "location", "seen"),
    [
        ("/", "/?a=b", "./?a=b"),
        ("/api/v1/job", "/api/v1/job?a=b", "../../api/v1/job?a=b"),
        ("/api/v1/job/", "http://localhost:8080/api/v1/job", "../../../api/v1/job"),
    ],
)
def test_a_redirect_is_relative(path: str, location: str, seen: str) -> None:
    assert relative(path, location) == seen
