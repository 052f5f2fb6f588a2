"""The path of one request: find the leader, send the request, and retry it until the deadline.

cluster       state shared by all client classes: connections, routing, sessions
calls         the retry loop that executes a request
retry         the retry policy, with a worked example
routing       the cached shard map
replicas      each group's leader, and the replica to try next
searches      background searches for a way around a group that is down
reachability  chooses between a group's joined addresses and its own
sessions      sequence numbers, which let servers deduplicate retried writes
pool          the connection pool: one connection per server
deadlines     per-task deadlines and cancellation
direct        the fast path: the first attempt of a single-key request, on a blocking socket
hedging       dials several replicas at once for the fast path
"""
