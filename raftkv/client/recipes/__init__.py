"""Kept keys, named locks and leader election, built from conditional writes, expiry and watches (docs/using/locks.md).

observers  reduces a watch of one key to its values, or to the leaders of an election
kept_key   `KeptKey`: an expiring key that is renewed in the background
lock       `Lock`: a kept key that only one client can acquire
holders    describes a lock's holder to the leader, and asks who holds locks
"""
