"""An application that sends requests continuously and records them. It runs on the SDK of either release.

    python -m tests.compatibility.application NAME CONTROLLERS REDIS_ADDRESSES HISTORY_FILE

Each line of standard input has the connection settings as JSON; if they differ, the clients reconnect. The reply is one
line about the time since the previous reply, sent once every client has completed a further request. At the end of
the input, the history is written. A failed request ends the process. All instances use the same keys.
"""

import itertools
import json
import os
import random
import sys
import threading
import time
import traceback
from contextlib import closing, suppress
from functools import partial

import redis

import raftkv
from raftkv import SyncRaftKV, client_context
from raftkv.protocol.addresses import split_address
from raftkv.sim.check.history import History, Kind, Operation, Output, Step

HANG_S = 120
KEY_LIFETIME_S = 10
"""Keys are retired, so that their values stay short."""
TTL_S = 86_400
ORDERS = "app/orders/"
TOTAL = "app/total"
"""The number of orders. A phantom, or a read that isn't atomic, makes it wrong."""
ORDERS_MAX = 20


def connect(controllers, ca=None, cert=None, key=None, **login):
    return SyncRaftKV(controllers, timeout_s=HANG_S, ssl=ca and client_context(cert, key, ca), **login)


def connect_redis(port, ca=None, cert=None, key=None, user=None, password=None, host="127.0.0.1"):
    """Return a client with one connection, which reports every disconnection and never resends a command."""
    options = {"username": user, "password": password, "socket_timeout": HANG_S, "socket_connect_timeout": HANG_S}
    options["retry"] = None
    options |= {"ssl": True, "ssl_ca_certs": ca, "ssl_certfile": cert, "ssl_keyfile": key} if ca else {}
    return redis.Redis(host, port, single_connection_client=True, **options)


def output_of(found):
    return Output.read(None) if found is None else Output.read(found.value, found.version)


def read_list(reader, key):
    found = reader.get(key)
    return Step.read(key, found.value.split() if found else [])


def some_keys(kind, count):
    """Conflicts are rare enough that a long request shows a pause of the cluster."""
    generation = time.monotonic() // KEY_LIFETIME_S
    return [b"app/%s%d.%d" % (kind, number, generation) for number in random.sample(range(12 * count), count)]


def consistent_total(reader):
    """Return the number of orders, if it is the stored total, and otherwise None."""
    found = reader.get(TOTAL)
    total = int(found.value) if found else 0
    return total if reader.count(ORDERS) == len(list(reader.scan(ORDERS, reverse=True))) == total else None


class Application:
    """Each client is a generator that yields after each request, and runs in a thread."""

    THINK_S = 0.3

    def __init__(self, name, controllers, redis_addresses):
        self.history = History()
        self._name = name
        self._connect = partial(connect, controllers)
        self._redis_addresses = redis_addresses
        self._numbers = itertools.count()
        self._increments = itertools.count(1)
        self._settings = None
        self._pauses_s, self._redis_errors = {}, []
        self._progress = {client: threading.Event() for client in self._clients()}

    @classmethod
    def main(cls):
        os.environ["SSL_CERT_FILE"] = os.devnull  # redis-py parses the system's CAs for each connection, which is slow
        name, controllers, redis_addresses, history_file = sys.argv[1:]
        application = cls(name, controllers.split(","), [split_address(each) for each in redis_addresses.split(",")])
        application.serve(sys.stdin)
        application.finish(history_file)

    def finish(self, history_file):
        self.history.write(history_file)

    def _clients(self):
        return [self._registers, self._transactions, self._redis, self._counter, self._ranges, self._snapshots]

    def serve(self, lines):
        threads = []
        for line in lines:
            self._settings = json.loads(line)
            self._progress = {client: threading.Event() for client in self._progress}
            if not threads:
                threads = [threading.Thread(target=self._run, args=(client,)) for client in self._progress]
                for thread in threads:
                    thread.start()
            for progress in self._progress.values():
                progress.wait()
            pauses_s, errors, self._pauses_s, self._redis_errors = self._pauses_s, self._redis_errors, {}, []
            print(json.dumps([raftkv.__version__, pauses_s, errors]), flush=True)
        self._settings = None
        for thread in threads:
            thread.join()

    def _run(self, client):
        name = f"{self._name} {client.__name__[1:]}"
        try:
            while (settings := self._settings) is not None:
                with closing(client(**settings)) as requests:
                    while (progress := self._progress[client]) and settings == self._settings:
                        start_s = time.monotonic()
                        next(requests)
                        self._pauses_s[name] = max(time.monotonic() - start_s, self._pauses_s.get(name, 0))
                        progress.set()
                        time.sleep(self.THINK_S)
        except Exception:
            traceback.print_exc()
            os._exit(1)

    def _unique(self):
        return f"{self._name}-{next(self._numbers)};"

    def _get(self, get):
        [key], call_ns = some_keys(b"register", 1), time.monotonic_ns()
        self.history.add(Operation.get(self._unique(), key, get(key), call_ns, time.monotonic_ns()))

    def _write(self, kind, write):
        [key], token, call_ns = some_keys(b"register", 1), self._unique(), time.monotonic_ns()
        output = return_ns = None
        try:
            output, return_ns = Output.written(write(key, token.encode())), time.monotonic_ns()
        finally:
            self.history.add(Operation.write(token, kind, key, token.encode(), output, call_ns, return_ns))

    def _registers(self, **settings):
        with self._connect(**settings) as kv:
            for kind, write in itertools.cycle([(Kind.PUT, kv.put), (Kind.APPEND, kv.append)]):
                yield self._write(kind, write)
                yield self._get(lambda key: output_of(kv.get(key)))

    def _transactions(self, **settings):
        def read_three_and_append_to_two(keys, txn):
            reads, token = [read_list(txn, key) for key in keys], self._unique().encode()
            for read in reads[:2]:
                txn.put(read.key, b" ".join([*read.elements, token]))
            return reads + [Step.append(key, token) for key in keys[:2]]

        with self._connect(**settings) as kv:
            while True:
                call_ns = time.monotonic_ns()
                steps = kv.run_transaction(partial(read_three_and_append_to_two, some_keys(b"list", 3)))
                yield self.history.add(Operation.txn(self._unique(), steps, call_ns, time.monotonic_ns()))

    def _counter(self, **settings):
        prefix = f"app/{self._name}/"
        key = f"{prefix}counters/requests"
        with self._connect(**settings) as kv:
            for expected in self._increments:
                assert kv.incr(key, ttl_s=TTL_S) == expected
                kv.cas(key, str(expected), str(expected), keep_ttl=True)
                assert 0 < kv.get(key).ttl_s <= TTL_S
                assert list(kv.ls(prefix)) == [f"{prefix}counters/".encode()]
                yield

    def _ranges(self, **settings):
        def order(txn):
            total = consistent_total(txn)
            if total == ORDERS_MAX:
                txn.delete_prefix(ORDERS)
            txn.put(f"{ORDERS}{random.random()}", "v")
            txn.put(TOTAL, str(txn.count(ORDERS)))
            return total

        with self._connect(**settings) as kv:
            while True:
                assert kv.run_transaction(order) is not None
                yield

    def _snapshots(self, **settings):
        """A snapshot is lost with a replica that has pinned it."""
        with self._connect(**settings) as kv:
            while True:
                with suppress(raftkv.SnapshotLost):
                    with kv.snapshot() as snapshot:
                        assert consistent_total(snapshot) is not None
                    yield

    def _redis(self, **settings):
        def requests(node):
            def put(key, value):
                assert node.set(key, value)

            while True:
                yield self._write(Kind.PUT, put)
                yield self._get(lambda key: Output.read(node.get(key)))

        return self._with_failover(requests, settings)

    def _with_failover(self, requests, settings):
        """Move to the next node after an error, and report it. The caller knows whether that node was restarting."""
        failures = 0
        for host, port in itertools.cycle(random.sample(self._redis_addresses, len(self._redis_addresses))):
            start_s = time.monotonic()
            try:
                with connect_redis(port, host=host, **settings) as node:
                    for _ in requests(node):
                        yield
                        failures, start_s = 0, time.monotonic()
            except redis.RedisError as error:
                failures += 1
                if isinstance(error, redis.AuthenticationError) or failures > len(self._redis_addresses):
                    raise
                text = f"{type(error).__name__}: {error}"
                self._redis_errors.append({"port": port, "error": text, "after_s": time.monotonic() - start_s})


if __name__ == "__main__":
    Application.main()
