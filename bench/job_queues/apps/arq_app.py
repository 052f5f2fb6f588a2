"""arq. A job that a dead worker has claimed is retried after `job_timeout` and ten seconds; the default is 300."""

import asyncio
from functools import cache

import ledger
from arq import create_pool
from arq.connections import RedisSettings

SETTINGS = RedisSettings(ledger.HOST, ledger.PORT)


async def job(context, number):
    ledger.record("runs", number)


class Worker:
    functions = (job,)
    redis_settings = SETTINGS
    job_timeout = 5
    poll_delay = 0.05


@cache
def connected():
    run = asyncio.new_event_loop().run_until_complete
    return run, run(create_pool(SETTINGS))


def enqueue(number):
    run, pool = connected()
    if run(pool.enqueue_job("job", number, _job_id=str(number))) is None:
        raise RuntimeError("enqueue_job returned None")  # as it also does after a connection error during EXEC


def held():
    run, pool = connected()
    failed = [int(result.job_id) for result in run(pool.all_job_results()) if not result.success]
    return {"queue": list(map(int, run(pool.zrange("arq:queue", 0, -1)))), "failed results": failed}
