"""A test's client for the REST API of a dashboard whose address a command has printed."""

import json
import re
from collections.abc import Callable
from typing import Any
from urllib.parse import quote
from urllib.request import Request, urlopen

from orch_testing.polling import hang_limit, wait_until

WAIT_S = hang_limit(60.0)


class DashboardClient:
    """A client of the first dashboard that appears in `output()`. The constructor waits for it."""

    def __init__(self, output: Callable[[], str]) -> None:
        printed = r"dashboard[^\n]*: ((http\S+)\?token=(\S+))\n"
        found = wait_until(lambda: re.search(printed, output()), output, timeout_s=WAIT_S)
        self.link, self.address, self.token = found.groups()

    def request(self, path: str, body: object = None) -> Any:
        headers = {"authorization": f"Bearer {self.token}", "content-type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        with urlopen(Request(f"{self.address}api/v1/{path}", data, headers), timeout=WAIT_S) as answer:
            return json.load(answer)

    def query(self, expression: str) -> list[dict[str, Any]]:
        return list(self.request(f"query?query={quote(expression)}")["data"]["result"])

    def wait_for(self, expression: str) -> list[dict[str, Any]]:
        """Wait until a PromQL expression has a result, and return it."""
        return wait_until(lambda: self.query(expression), expression, timeout_s=WAIT_S, interval_s=0.3)
