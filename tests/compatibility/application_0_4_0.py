"""application.py plus the features of release 0.4.0: ranges in transactions, and snapshots."""

import random
from contextlib import suppress

import raftkv
from tests.compatibility.application import Application

ORDERS = "app/orders/"
TOTAL = "app/total"
"""The number of orders. A phantom, or a read that isn't atomic, makes it wrong."""
ORDERS_MAX = 20


def consistent_total(reader):
    """Return the number of orders, if it is the stored total, and otherwise None."""
    found = reader.get(TOTAL)
    total = int(found.value) if found else 0
    return total if reader.count(ORDERS) == len(list(reader.scan(ORDERS, reverse=True))) == total else None


class RangesApplication(Application):
    THINK_S = 0.3

    def _clients(self):
        return [*super()._clients(), self._ranges, self._snapshots]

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


if __name__ == "__main__":
    RangesApplication.main()
