"""A mock mail server. It appends the first line of each connection to the file in its argument."""

import socketserver
import sys


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(b"220 mock\r\n")
        line = self.rfile.readline().decode().strip()
        with open(sys.argv[1], "a") as log:
            print(line or "silent", file=log)


socketserver.ThreadingTCPServer(("", 2525), Handler).serve_forever()
