"""The part that loads each page of the dashboard in Chromium, while the shop runs."""

import re
from functools import partial
from pathlib import Path

from bench import Bench, Pair
from browser import Browser, running_browser
from harness.checks import CheckFailed

LOADED = Path(__file__).with_name("loaded.js")
NAVIGATION = """[...document.querySelectorAll('nav a:not([href$=".txt"])')].map((link) => link.pathname)"""


def load(browser: Browser, url: str) -> float:
    # Opening the URL that the tab already has would not load the page again.
    browser.open("about:blank")
    browser.open(url)
    return float(browser.evaluate("loaded")) / 1000


def dashboard(bench: Bench, shop: Pair) -> None:
    name = shop.stack.name
    link = re.search(r"(https://\S+)/ui/#login=\S+", shop.stack.ctl("dashboard").text)
    if not link:
        raise CheckFailed("`ctl dashboard` has printed no link")

    # The text that a page must show, apart from its title.
    application = f"/ui/applications/{name}/stack/{name}"
    texts = {
        "/ui/": name,
        "/ui/stacks": name,
        "/ui/resources/pods": "db-",
        "/ui/new": "",
        application: "worker0",
        f"{application}?tab=logs": "listening",
        f"{application}?tab=variables": "WORD",
        f"{application}?tab=volumes": "data",
        f"{application}?tab=history": "Succeeded",
        f"{application}?tab=changes": "",
        f"{application}/edit": "",
    }

    with running_browser(bench.host.work) as browser:
        browser.call("Page.addScriptToEvaluateOnNewDocument", source=LOADED.read_text())
        load(browser, link[0])

        for path in dict.fromkeys([*browser.evaluate(NAVIGATION), *texts]):
            url = f"{link[1]}{path}#text={texts.get(path, '')}"
            bench.measure(f"Page {path.replace(application, '/ui/applications/…')}", partial(load, browser, url))
