"""The requests behind a `Transaction` (`client/txn/transaction.py`).

locking         explicit locks and their heartbeat
advisory_locks  queueing for contended keys
scanned         the ranges that it has scanned
replacing       writes whole values of any type, all or none
absence         commits only if the written keys are absent
versions        the current versions of the keys that it has read
commit          the commit, at one group or through the coordinators
coordinators    requests to the coordinators
"""
