"""Dramatiq, with its default settings. Its maintenance requeues what a stopped worker has fetched.

By default that happens after a minute, in one of 1,000 commands. Recovery only shortens this wait.
"""

import json

import dramatiq
import ledger
from dramatiq.brokers.redis import RedisBroker

recovery = {"heartbeat_timeout": 3_000, "maintenance_chance": 500_000} if ledger.IS_RECOVERY else {}
broker = RedisBroker(host=ledger.HOST, port=ledger.PORT, **recovery)
dramatiq.set_broker(broker)


@dramatiq.actor
def job(number):
    ledger.record("runs", number)


def enqueue(number):
    job.send(number)


def held():
    keys = {"messages": "dramatiq:default.msgs", "dead letters": "dramatiq:default.XQ.msgs"}
    return {place: [json.loads(each)["args"][0] for each in broker.client.hvals(key)] for place, key in keys.items()}
