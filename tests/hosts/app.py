"""A web application and jobs that share a client, which is created and used at import."""

import os

import raftkv

kv = raftkv.connect()
kv.get("connects before the fork")


def count(name):
    """Increment a counter in four ways: only the lock makes the first one safe."""
    with kv.lock(name + "/lock", ttl_s=3600):
        found = kv.get(name + "/locked")
        kv.put(name + "/locked", str(1 + (int(found.value) if found else 0)))
    kv.run_transaction(lambda txn: txn.incr(name + "/transaction"))
    with raftkv.connect() as own:
        own.incr(name + "/own")
    return kv.incr(name + "/shared")


def application(environ, start_response):
    body = b"%d" % count(os.environ["COUNTER"])
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


def endless_job():
    while True:
        kv.get_many([f"key {n}" for n in range(50)])
