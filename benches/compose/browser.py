"""Drives a headless Chromium through the DevTools protocol, whose messages end with a zero byte on a pipe."""

import itertools
import json
import os
import select
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness.checks import require

ANSWER_SECONDS_MAX = 120
FLAGS = [
    "--headless",
    "--remote-debugging-pipe",
    "--window-size=1440,900",
    "--lang=en-US",
    # It runs as root, and loads only the dashboard of the test host, whose CA it does not know.
    "--no-sandbox",
    "--ignore-certificate-errors",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--disable-background-networking",
    "--no-proxy-server",
    "--disable-gpu",
]


class Browser:
    """One tab."""

    def __init__(self, requests: int, answers: int) -> None:
        self.requests = requests
        self.answers = answers
        self.received = b""
        self.numbers = itertools.count(1)
        self.session: dict[str, str] = {}

        tab = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **tab)
        self.call("Page.enable")

    def receive(self) -> Any:
        while b"\0" not in self.received:
            require(select.select([self.answers], [], [], ANSWER_SECONDS_MAX)[0], "Chromium does not answer")
            more = os.read(self.answers, 1 << 16)
            require(more, "Chromium has ended")
            self.received += more

        message, _, self.received = self.received.partition(b"\0")
        return json.loads(message)

    def call(self, method: str, **parameters: object) -> Any:
        number = next(self.numbers)
        request = {"id": number, "method": method, "params": parameters, **self.session}
        os.write(self.requests, json.dumps(request).encode() + b"\0")

        while (answer := self.receive()).get("id") != number:
            pass
        require("result" in answer, f"{method}: {answer}")
        return answer["result"]

    def open(self, url: str) -> None:
        navigation = self.call("Page.navigate", url=url)
        require(not navigation.get("errorText"), f"cannot open the dashboard: {navigation}")
        while self.receive().get("method") != "Page.loadEventFired":
            pass

    def evaluate(self, expression: str) -> Any:
        answer = self.call("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        require("exceptionDetails" not in answer, f"the page has thrown {answer['result']}")
        return answer["result"].get("value")


@contextmanager
def running_browser(home: Path) -> Iterator[Browser]:
    # Chromium reads from the descriptor 3, and writes to 4.
    command = ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1', "sh", "chromium", *FLAGS]
    environment = os.environ | {"HOME": str(home)}

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as process:
        assert process.stdin and process.stdout
        try:
            yield Browser(process.stdin.fileno(), process.stdout.fileno())
        finally:
            process.terminate()
