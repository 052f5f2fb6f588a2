"""Clients and a watcher that use several gateways, and the translation of their requests into a history.

Keys are registers (`r/`), counters (`c/`) or lists for transactions (`l/`). A request's number identifies its write: it
writes the token `17;`, or adds 17. The keys in use change gradually, so values stay short and scans meet inserts.
"""

import itertools
import json
import time
from collections import Counter
from dataclasses import dataclass, field
from http.client import IncompleteRead

from raftkv.sim.check.history import NOTHING, Kind, Operation, Output, Status, Step
from tests.http.gateway import Gateway, Reply, events_in

ROUTES = {
    "get": "GET /v1/kv/{}",
    "put": "PUT /v1/kv/{}",
    "append": "POST /v1/append/{}",
    "delete": "DELETE /v1/kv/{}",
    "incr": "POST /v1/incr/{}?by={}",
    "txn": "POST /v1/txn",
    "snapshot": "GET /v1/snapshot?prefix=h/l/&start={}",
}
STATUSES = {
    **dict.fromkeys(["200", "204", "404 not_found", "412 condition_failed"], Status.OK),
    **dict.fromkeys(["refused", "409 conflict", "503 busy", "503 unavailable"], Status.FAIL),
    **dict.fromkeys(["broken", "504 outcome_unknown"], Status.UNKNOWN),
}
"""What each outcome says about a write. Any other outcome, such as a 500, fails the test."""
LISTS_END = "h/l0"


@dataclass
class Call:
    """One request. The `key` of a transaction or a snapshot is the start of the range that it may scan."""

    number: int
    kind: str
    key: str
    headers: dict = field(default_factory=dict)
    txn: dict | None = None
    gateway: Gateway | None = None
    call_ns: int = 0
    return_ns: int = 0
    outcome: str = ""
    reply: Reply | None = None

    def send(self, gateway):
        method, target = ROUTES[self.kind].format(self.key, self.number).split()
        body = f"{self.number};" if self.kind in ("put", "append") else self.txn
        self.gateway, self.call_ns = gateway, time.monotonic_ns()
        try:
            reply = self.reply = gateway.ask(method, target, body, self.headers)
            self.outcome = str(reply.status) if reply.status < 400 else "{} {}".format(*reply.problem)
        except ConnectionRefusedError:
            self.outcome = "refused"
        except (ConnectionError, IncompleteRead):
            self.outcome = "broken"
        self.return_ns = time.monotonic_ns()
        assert self.outcome in STATUSES, self
        return self

    @property
    def is_done(self):
        return self.outcome in ("200", "204")

    @property
    def version(self):
        """A counter only grows, so its value serves as its version."""
        return self.reply.json["value"] if self.kind == "incr" else int(self.reply.headers["etag"].strip('"'))

    @property
    def written_keys(self):
        if self.txn:
            return [step["key"] for step in self.txn["operations"] if step["op"] == "append"]
        return [] if self.kind in ("get", "snapshot") else [self.key]

    @property
    def if_version(self):
        tag = '"0"' if "If-None-Match" in self.headers else self.headers.get("If-Match", "*")
        return None if tag == "*" else int(tag.strip('"'))

    def allows(self, version):
        return version > 0 if self.headers.get("If-Match") == "*" else self.if_version in (None, version)

    def operation(self):
        """Translate the call. The checkers know only a put's `if_version`; `check_changes` checks other conditions."""
        client, status, output = str(self.number), STATUSES[self.outcome], NOTHING
        times = self.call_ns, None if status is Status.UNKNOWN else self.return_ns
        if self.kind in ("txn", "snapshot"):
            is_refused = status is Status.OK and not self.is_done
            return Operation.txn(client, self._steps(), *times, Status.FAIL if is_refused else status)
        kind = Kind.PUT if self.kind == "incr" else Kind(self.kind)
        value, if_version = b"%d;" % self.number, self.if_version if kind is Kind.PUT else None
        if self.outcome == "412 condition_failed":
            version = self.reply.json["version"]
            assert not self.allows(version), self
            kind, if_version, output = Kind.PUT, version + 1, Output.mismatched(version)
        elif status is Status.OK and kind is Kind.GET:
            output = Output.read(self.reply.body, self.version) if self.is_done else Output.read(None)
        elif status is Status.OK:
            output = Output.deleted(self.is_done) if kind is Kind.DELETE else Output.written(self.version)
        value = None if kind in (Kind.GET, Kind.DELETE) else value
        return Operation(client, kind, self.key.encode(), *times, status, value, None, if_version, output)

    def _steps(self):
        if not self.is_done:
            yield from (Step.append(key.encode(), self.number) for key in self.written_keys)
        elif self.kind == "snapshot":
            yield _scan(self.key, items_in(self.reply))
        else:
            for condition in self.txn["conditions"]:
                yield Step.read(condition["key"].encode(), numbers_in(condition.get("value", "")))
            for step, result in zip(self.txn["operations"], self.reply.json["results"], strict=True):
                if step["op"] == "scan":
                    yield _scan(self.key, result["items"])
                elif step["op"] == "get":
                    yield Step.read(step["key"].encode(), numbers_in(result["item"]["value"]) if result["item"] else [])
                else:
                    yield Step.append(step["key"].encode(), self.number)


def _scan(start, items):
    lists = [(item["key"].encode(), numbers_in(item["value"])) for item in items]
    return Step.scan(start.encode(), LISTS_END.encode(), lists)


def numbers_in(value):
    return [int(token) for token in value.split(";")[:-1]]


def items_in(snapshot):
    *items, total = map(json.loads, snapshot.body.splitlines())
    assert total == {"count": len(items), "skipped": 0}
    return items


class Workload:
    """Run `work` in several threads and `watch` in one. `state` is the watcher's copy: (version, value) by key."""

    def __init__(self, gateways):
        self.gateways = gateways
        self.calls, self.batches, self.state, self.moves = [], [], {}, Counter()
        self.is_working = self.is_watching = True
        self.watched = gateways[0]
        self._numbers = itertools.count(1)
        self._token = ""
        self._wanted_ns = self._confirmed_ns = 0

    def work(self, rng):
        while self.is_working:
            self.calls.append(self._choose(rng).send(rng.choice(self.gateways)))

    def read(self, kind, key):
        self.calls.append(call := Call(next(self._numbers), kind, key).send(self.gateways[0]))
        return STATUSES[call.outcome] is Status.OK

    def _choose(self, rng):
        number = next(self._numbers)
        kind = rng.choices(list(ROUTES), (6, 5, 3, 1, 2, 4, 1))[0]
        space = {"incr": "c", "txn": "l", "snapshot": "l"}.get(kind, "r")
        keys = [f"h/{space}/{number // 100 + offset:05}" for offset in range(6)]
        key = rng.choice(keys)
        version, value = self.state.get(key, (0, None))  # it is recent, so a condition may hold or fail
        if kind in ("put", "append", "delete"):
            conditions = [{"If-Match": f'"{version or 1}"'}, {"If-Match": "*"}, {"If-None-Match": "*"}]
            return Call(number, kind, key, rng.choice([{}, {}, *conditions]))
        if kind != "txn":
            return Call(number, kind, keys[0] if kind == "snapshot" else key)
        steps = [{"op": "append", "key": each, "value": f"{number};"} for each in rng.sample(keys, rng.randrange(4))]
        steps += rng.choice([[], [], [{"op": "scan", "start": keys[0], "end": LISTS_END}]])
        steps.append({"op": "get", "key": rng.choice(keys)})
        condition = {"key": key, "value": value} if value else {"key": key, "exists": False}
        txn = {"conditions": rng.choice([[], [condition]]), "operations": rng.sample(steps, len(steps))}
        return Call(number, kind, keys[0], txn=txn)

    def watch(self, rng):
        gateways = itertools.cycle(self.gateways)
        while self.is_watching:
            self.watched = next(gateways)
            try:
                cause = self._follow(rng)
            except ConnectionRefusedError:
                cause = "refused"
            except (ConnectionError, IncompleteRead):
                cause = "broken"
            self.moves[cause] += 1

    def _follow(self, rng):
        """Read one stream, and return why it has ended."""
        opened_ns = time.monotonic_ns()
        with self.watched.open("GET", "/v1/watch?prefix=h/", None, {"Last-Event-ID": self._token}) as response:
            is_refused = response.status != 200
            for event in [{"event": "problem", "problem": json.load(response)}] if is_refused else events_in(response):
                if event["event"] == "problem":
                    assert event["problem"]["code"] == "unavailable", event
                    return "unavailable"
                assert event["event"] in ("started", "changes", "progress"), event
                self._token = event["id"]
                if event["event"] == "progress":
                    self._confirmed_ns = opened_ns
                elif event["event"] == "changes":
                    self.batches.append(event["changes"])
                    self.state |= {each["key"]: (each["revision"], each.get("value")) for each in event["changes"]}
                is_free = self._confirmed_ns >= self._wanted_ns
                if not self.is_watching or opened_ns < self._wanted_ns or (is_free and rng.random() < 0.05):
                    return "voluntary"
        return "broken"

    def catch_up(self, wait):
        """Wait until the watcher has all writes acknowledged so far, which a new stream's `progress` confirms."""
        self._wanted_ns = time.monotonic_ns()
        wait(lambda: self._confirmed_ns >= self._wanted_ns)
