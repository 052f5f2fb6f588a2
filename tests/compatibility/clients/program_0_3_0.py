"""`program_0_3_0.py CONTROLLERS SECRET` uses the requests that release 0.3.0 added, as a user who may write app/."""

import sys

import raftkv

DAY_S = 86_400

controllers, secret = sys.argv[1:]
with raftkv.connect(controllers, user="app", password=secret, timeout_s=120) as kv:
    keys = [f"app/n{number}" for number in range(20)]
    kv.put_many(dict.fromkeys(keys, "1"))
    with kv.watch("app/n") as watch:
        with kv.lock("app/lock", ttl_s=DAY_S) as held:

            def increment(txn: raftkv.SyncTransaction) -> None:
                txn.guard(held)
                for key in keys:
                    txn.incr(key)

            kv.run_transaction(increment)
        changed = (change.key for event in watch if isinstance(event, raftkv.Changes) for change in event.changes)
        assert {next(changed).decode() for _ in keys} == set(keys)
    assert [found.text for found in kv.get_many(keys).values()] == ["2"] * 20
    assert kv.incr(keys[0], 40) == 42
    with kv.campaign("app/leader", "me", ttl_s=DAY_S), kv.keep("app/kept", "v", ttl_s=DAY_S):
        assert next(kv.observe("app/leader")) is not None
    assert kv.count("app/n") == kv.delete_prefix("app/n") == 20
    try:
        kv.put("other", "v")
    except raftkv.Denied:
        print(raftkv.__version__)
