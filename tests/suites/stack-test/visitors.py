"""Requests a site on this host, over new and over kept connections, until a file appears.

    visitors.py HOST STOP_FILE

Prints one line for each request: the page, or FAILED and the reason.
"""

import http.client
import sys
import threading
import time
from pathlib import Path

PAUSE_SECONDS = 0.05


def request_until(host: str, stop: Path, keeps_connection: bool) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", timeout=10)
    while not stop.exists():
        try:
            connection.request("GET", "/", headers={"Host": host})
            response = connection.getresponse()
            page = response.read().decode().strip()
            result = page if response.status == 200 else f"FAILED {response.status}"
        except (OSError, http.client.HTTPException) as error:
            result = f"FAILED {error!r}"
            connection.close()

        sys.stdout.write(f"{result}\n")
        sys.stdout.flush()
        if not keeps_connection:
            connection.close()
        time.sleep(PAUSE_SECONDS)


for keeps in (False, True):
    threading.Thread(target=request_until, args=(sys.argv[1], Path(sys.argv[2]), keeps)).start()
