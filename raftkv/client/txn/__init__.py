"""Transactions: optimistic reads and buffered writes, which a commit validates and applies atomically.

transaction     `Transaction`: the public operations, and the decision how to commit
core            `TransactionCore`, its base class: the phase, the read set and the write buffer
attempts        `run_transaction`: reruns a transaction until it commits
locking         explicit locks and their heartbeat
advisory_locks  queueing for contended keys
scanned         the ranges that a transaction has scanned
versions        the current versions of the keys that it has read
commit          the commit, at one group or through the coordinators
coordinators    requests to the coordinators
status          looks up or resolves a transaction's outcome

These modules work within a transaction, and depend only on `TransactionCore`:

copying         copies and moves keys
replacing       writes whole values of any type, all or none
absence         commits only if the written keys are absent
"""
