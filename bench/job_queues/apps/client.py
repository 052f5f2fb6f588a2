"""The producer and the inspector of any app. An app has `enqueue(number)` and `held()`.

python -m client APP produce    for each line "TOTAL BACKLOG" of the input, enqueue until TOTAL jobs are acknowledged
python -m client APP held       print, as JSON, the numbers of the jobs in each place where the library keeps them
"""

import importlib
import itertools
import json
import sys
import time

import ledger

BACKLOG_WAIT_S = 0.25
"""Lost jobs look like a backlog, so the producer waits only this long."""


def produce(app):
    numbers = itertools.count()
    for line in sys.stdin:
        total, backlog = map(int, line.split())
        while (acknowledged := ledger.count("acknowledged")) < total:
            deadline_s = time.monotonic() + BACKLOG_WAIT_S
            while acknowledged - ledger.count("runs") > backlog and time.monotonic() < deadline_s:
                time.sleep(0.002)
            number = next(numbers)
            try:
                app.enqueue(number)
            except Exception as error:
                print(f"job {number} was not acknowledged: {error!r}", flush=True)
                ledger.record("refused", number)
                time.sleep(0.2)
            else:
                ledger.record("acknowledged", number)


if __name__ == "__main__":
    app = importlib.import_module(sys.argv[1])
    if sys.argv[2] == "produce":
        produce(app)
    else:
        print(json.dumps(app.held()))
