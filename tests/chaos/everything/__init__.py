"""`python -m tests.chaos --everything`: the features that run beside the plain load and the transactions.

`features` runs `users`, `watches`, `locks`, `queues`, `ranges`, `backups`, `commands` and `disks`, which share a
`stage`. Queues, ranges, backups and revocations use the simulator's checkers. Those for watches and locks look into the
replicas after each command, so these two have checks here that need only what clients see.
"""
