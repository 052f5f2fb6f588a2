"""`raftkv http` as a process, and a client for it that sends URLs exactly as they are written."""

import http.client
import json
import os
import socket
import subprocess
import sys
import zlib
from base64 import b64encode
from contextlib import closing, contextmanager
from typing import NamedTuple
from urllib.parse import quote

from tests.compiled import DAEMONS_ENVIRONMENT
from tests.ports import free_port
from tests.waiting import HANG_S, wait_until


class Reply(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def problem(self):
        """The status and the code of an error."""
        assert self.headers["content-type"] == "application/problem+json", self
        assert self.json["status"] == self.status
        return self.status, self.json["code"]


class Gateway:
    """`limits` replaces constants of raftkv/http/limits.py. `tls` is the client's context, if the gateway has HTTPS."""

    def __init__(
        self, folder, *arguments, environment=None, limits=None, tls=None, host="127.0.0.1", python=sys.executable
    ):
        self.port = free_port()
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.port}"
        self.popen = None
        self._log_path = folder / f"http-{self.port}.log"
        self._environment = {**os.environ, **DAEMONS_ENVIRONMENT, "RAFTKV_TIMEOUT": str(HANG_S), **(environment or {})}
        self._tls = tls
        program = (
            f"from raftkv.http import limits; assert {set(limits or ())!r} <= vars(limits).keys(); "
            f"vars(limits).update({limits or {}!r}); from raftkv.cli.main import raftkv; raftkv()"
        )
        self._command = [python, "-P", "-c", program, "http", "--listen", f"{host}:{self.port}", *arguments]

    def start(self):
        starts = self.log().count(" serving ")
        with self._log_path.open("ab") as log:
            self.popen = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._environment
            )
        wait_until(lambda: self.log().count(" serving ") > starts or self.popen.poll() is not None, self.log)
        assert self.popen.poll() is None, self.log()

    def signal(self, number):
        self.popen.send_signal(number)

    def kill(self):
        self.popen.kill()
        self.popen.wait()

    def log(self):
        return self._log_path.read_text() if self._log_path.exists() else ""

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()
        assert "Traceback" not in self.log() and " ERROR " not in self.log(), self.log()

    def connect(self):
        if self._tls:
            return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=HANG_S, context=self._tls)
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=HANG_S)

    def socket(self):
        return socket.create_connection(("127.0.0.1", self.port), HANG_S)

    @contextmanager
    def open(self, method, target, body=None, headers=None):
        """Yield the response, unread. A dict is sent as JSON."""
        with closing(self.connect()) as connection:
            connection.request(method, target, json.dumps(body) if isinstance(body, dict) else body, headers or {})
            with connection.getresponse() as response:
                yield response

    def ask(self, method, target, body=None, headers=None):
        with self.open(method, target, body, headers) as response:
            return Reply(response.status, response.headers, response.read())

    def get(self, target, headers=None):
        return self.ask("GET", target, None, headers)

    @contextmanager
    def watch(self, query, headers=None, body=None):
        """Yield an iterator over the events."""
        with self.open("POST" if body else "GET", f"/v1/watch?{query}", body, headers) as response:
            assert response.status == 200, response.read()
            assert response.headers["content-type"] == "text/event-stream"
            yield events_in(response)


def events_in(response):
    """Yield the data of each complete event, with its `id`."""
    fields = {}
    for line in unzipped_lines(response) if response.headers["content-encoding"] else response:
        if line == b"\n":
            data = json.loads(fields["data"])
            assert data["event"] == fields["event"].decode()
            yield {**data, "id": fields["id"].decode()} if "id" in fields else data
            fields = {}
        else:
            name, _, value = line.removesuffix(b"\n").partition(b": ")
            fields[name.decode(errors="replace")] = value


def unzipped_lines(response):
    """Yield each line as soon as it has arrived, which `gzip.open` doesn't."""
    stream, rest = zlib.decompressobj(wbits=31), b""
    while data := response.read1():
        *lines, rest = (rest + stream.decompress(data)).split(b"\n")
        yield from (line + b"\n" for line in lines)


def basic(user, secret):
    return {"Authorization": "Basic " + b64encode(f"{user}:{secret}".encode()).decode()}


def escaped(key):
    return quote(key, safe="")
