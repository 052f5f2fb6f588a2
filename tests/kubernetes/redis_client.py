"""A Redis client for a pod: it increments the key argv[2] at the host argv[1] until standard input ends.

It reconnects after every error. Then it prints how many increments were acknowledged, how many have an unknown outcome,
and how often it has connected.
"""

import os
import select
import socket
import ssl
import sys
from contextlib import suppress
from pathlib import Path

host, key = sys.argv[1:]
is_secure = "RAFTKV_TLS_CA" in os.environ
context = ssl.create_default_context(cafile=os.environ.get("RAFTKV_TLS_CA"))
sent = acknowledged = connections = last = 0
is_done = False


def ask(stream, *words):
    stream.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word.encode()) for word in words))
    stream.flush()
    reply = stream.readline()
    if reply[:1] not in (b"+", b":"):
        raise ConnectionError(reply)
    return reply[1:]


def connect():
    plain = socket.create_connection((host, 6379), 15)
    return context.wrap_socket(plain, server_hostname=host) if is_secure else plain


def has_ended(wait_s):
    return bool(select.select([sys.stdin], [], [], wait_s)[0])


while not is_done:  # the last increment must succeed
    has_ended(0.1)
    with suppress(OSError), connect() as connection:
        stream = connection.makefile("rwb")
        if is_secure:
            ask(stream, "AUTH", os.environ["RAFTKV_USER"], Path(os.environ["RAFTKV_PASSWORD_FILE"]).read_text().strip())
        connections += 1
        while not is_done:
            is_last = has_ended(0.1)
            sent += 1
            value = int(ask(stream, "INCR", key))
            assert value > last, f"INCR returned {value} after {last}"
            last, acknowledged, is_done = value, acknowledged + 1, is_last
print(acknowledged, sent - acknowledged, connections)
