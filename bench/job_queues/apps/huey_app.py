"""huey, with its default settings. It keeps no record of a job that a worker has popped."""

import ledger
from huey import RedisHuey

huey = RedisHuey("jobs", host=ledger.HOST, port=ledger.PORT)


@huey.task()
def job(number):
    ledger.record("runs", number)


def enqueue(number):
    if ledger.HAS_BACKLOG and number % 4 == 0:
        job.schedule((number,), delay=2)
    else:
        job(number)


def held():
    return {"queue": [task.args[0] for task in huey.pending()], "schedule": [task.args[0] for task in huey.scheduled()]}
