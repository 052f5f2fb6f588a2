#!/usr/bin/env python3
"""A web server that counts the visits of each path. Any number of these servers share the same counters.

raftkv local up
examples/web_counter.py 8000 &
curl localhost:8000/hello
"""

import sys
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import raftkv

kv = raftkv.connect()  # one client serves all threads


class Counter(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        try:
            # Atomic, and applied exactly once even if the leader fails and the client has to retry.
            visits = kv.incr(f"visits:{urlsplit(self.path).path}")
        except raftkv.TooLarge:
            self.send_error(HTTPStatus.REQUEST_URI_TOO_LONG)
        except raftkv.RaftKVError as error:
            self.log_error("%s", error)
            self.send_error(HTTPStatus.SERVICE_UNAVAILABLE)
        else:
            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Type", "text/plain")
            self.end_headers()
            self.wfile.write(f"{visits}\n".encode())


if __name__ == "__main__":
    port = int(sys.argv[1]) if len(sys.argv) > 1 else 8000
    with kv, ThreadingHTTPServer(("127.0.0.1", port), Counter) as server, suppress(KeyboardInterrupt):
        print(f"listening on http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
