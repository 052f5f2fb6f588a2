"""Authentication under faults: the processes and checks of a scenario that has an `[auth]` table.

workload     sets the other modules up for a cluster
credentials  a cluster key and secrets that depend only on the seed
admin        creates the users, turns authentication on, and keeps granting and revoking
probers      users who send raw requests to every daemon, whether they are allowed or not
lock_holders probers that keep renewing a transaction's lock
impostor     a client that sends what only daemons may send
revocations  which access is certainly revoked, and the invariants about it
tables       the invariant that replicas agree on the user table
"""
