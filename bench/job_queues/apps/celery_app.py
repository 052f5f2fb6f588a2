"""Celery, with late acknowledgements. The default visibility timeout, an hour, would only delay redelivery."""

import base64
import json

import ledger
import redis
from celery import Celery

app = Celery("jobs", broker=ledger.URL)
app.conf.update(
    task_acks_late=True,
    broker_connection_max_retries=None,
    broker_transport_options={"visibility_timeout": 1 if ledger.IS_RECOVERY else 3600, "unacked_restore_limit": 1000},
)


@app.task(name="job")
def job(number):
    ledger.record("runs", number)


def enqueue(number):
    job.delay(number)


def held():
    def number_of(message):
        return json.loads(base64.b64decode(message["body"]))[0][0]

    server = redis.Redis(ledger.HOST, ledger.PORT)
    return {
        "queue": [number_of(json.loads(each)) for each in server.lrange("celery", 0, -1)],
        "unacked": [number_of(json.loads(each)[0]) for each in server.hvals("unacked")],
    }
