"""Users of the store, as a program inside the container `kv`: `… -m tests.docker.load_driver NAME TRANSACTORS`.

They are those of the chaos, with keys of their own for each NAME, and go on until standard input ends. Then everything
is read once more, and standard output gets the history (docs/internals/histories.md), whose header has `waits`, a list
of [call, answer] in nanoseconds, `problems`, and the `errors` of requests. Meanwhile standard error gets lines with the
number of answers so far. The environment may set a login, and the timeout of all requests.
"""

from __future__ import annotations

import asyncio
import os
import random
import ssl
import sys
from collections import Counter
from pathlib import Path

from raftkv.client.kv import RaftKV
from raftkv.sim.scenario import TxnPlan
from raftkv.sim.workloads.txn_workload import TxnRecorder
from raftkv.sim.workloads.workload import read_all_transactions
from tests.chaos.workload import Recorder, Workload, visit_all

CLIENTS = 2
USERS = 3
SLOTS = 12
THINK_S = 0.05
PROGRESS_S = 0.1
FINAL_TIMEOUT_S = 60.0
EXPECTED = {"Conflict", "Aborted", "TimeoutError"}
"""Transactions conflict, and some commits are abandoned on purpose. Aborts are judged by their reason."""
WOUNDED = "it was cancelled or lost its locks"
"""The reason when an older transaction has aborted a younger lock holder (wound-wait)."""


def login():
    if "RAFTKV_TLS_CA" not in os.environ:
        return {}
    return {
        "ssl": ssl.create_default_context(cafile=os.environ["RAFTKV_TLS_CA"]),
        "user": os.environ["RAFTKV_USER"],
        "password": Path(os.environ["RAFTKV_PASSWORD_FILE"]).read_text(),
    }


async def main(name: str, transactors: int) -> None:
    """Raise whatever ends a user."""
    controllers = os.environ["RAFTKV_CONTROLLERS"].split(",")
    problems: list[str] = []
    recorder = Recorder()
    transactions = TxnRecorder(recorder, TxnPlan(users=transactors), problems.append)
    transactions.lists = [b"l%s%d" % (name.encode(), number) for number in range(transactions.plan.lists)]
    rng = random.Random(name)
    workload = Workload(
        controllers,
        recorder,
        transactions,
        rng,
        clients=CLIENTS,
        users=USERS,
        slots=SLOTS,
        think_s=THINK_S,
        name=name,
        login=login(),
        **({"timeouts_s": [float(timeout)]} if (timeout := os.environ.get("LOAD_TIMEOUT_S")) else {}),
    )
    work = asyncio.create_task(workload.run())
    asked_to_end = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    while not asked_to_end.done():
        await asyncio.wait([work, asked_to_end], timeout=PROGRESS_S, return_when=asyncio.FIRST_COMPLETED)
        if work.done():
            work.result()
        print(len(recorder.waits), file=sys.stderr, flush=True)
    workload.stop.set()
    await work
    async with RaftKV(controllers, timeout_s=FINAL_TIMEOUT_S, **login()) as kv:
        refused = await visit_all(kv, recorder)
        refused += await read_all_transactions(kv, transactions, "final")
    transactions.close()
    problems += [f"not served at the end: {what}" for what in refused]
    waits = [[wait.start_ns, wait.end_ns] for wait in recorder.waits]
    outcomes = {f"{kind} {status}": count for (kind, status), count in sorted(transactions.outcomes.items())}
    recorder.history.header.update(workload="appends", waits=waits, transactions=outcomes, problems=problems)
    got = {name.removeprefix("client got "): n for name, n in recorder.probes.hits.items() if "client got " in name}
    errors = recorder.errors + Counter({name: got[name] for name in got.keys() - EXPECTED})
    errors.update({f"Aborted: {reason}": n for reason, n in transactions.abort_reasons.items() if reason != WOUNDED})
    recorder.history.header["errors"] = errors
    sys.stdout.buffer.writelines(f"{line}\n".encode() for line in recorder.history.lines())


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
