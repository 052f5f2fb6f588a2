"""RQ, with its default settings and its forking worker."""

import ledger
import redis
from rq import Queue

queue = Queue(connection=redis.Redis(ledger.HOST, ledger.PORT))


def enqueue(number):
    queue.enqueue("ledger.record", "runs", number, job_id=str(number))


def held():
    places = {
        "queue": queue.get_job_ids(),
        "intermediate queue": queue.intermediate_queue.get_job_ids(),
        "started registry": queue.started_job_registry.get_job_ids(cleanup=False),
        "failed registry": queue.failed_job_registry.get_job_ids(cleanup=False),
    }
    return {place: list(map(int, ids)) for place, ids in places.items()}
