"""The Raft consensus core: pure, no I/O, no clock, no global randomness.

`core.Raft` is the entry point. Events are method calls that carry the current time, and `take_actions()` returns the
actions for the runtime to execute (`actions.py`). Each message specifies the disk write that must precede it. The core
uses no sockets, files or asyncio, so a run is reproducible from its seed.

The write path: `propose` (replication.py) appends an entry to the log (log.py). `take_actions` returns it in a Send for
every follower whose window is open (progress.py), and in a Persist for the leader's own disk. Followers validate the
entry (following.py) and acknowledge it once it is durable. The leader's copy counts once the runtime has called
`persisted`. When the entry is durable on a quorum (quorum.py), the commit index advances and the next `take_actions`
returns a Commit.

    core.py         the public class; the order in which actions are emitted
    state.py        shared state; no message is sent before its term is on disk
    election.py     timeouts, pre-votes, votes, stickiness, check-quorum
    replication.py  the leader's side: proposals, appends, acknowledgements, commit
    following.py    the follower's side: consistency check, truncation, acknowledgements
    doubt.py        when a follower that may have lost acknowledged entries has regained them
    reads.py        ReadIndex rounds, leases, reads forwarded by followers
    changes.py      membership: single-server changes, learners, the own-term barrier
    plans.py        multi-step membership changes that preserve the majority
    snapshots.py    chunked snapshot transfer, both sides
    catch_up.py     entries read from the leader's disk for a follower after a snapshot
    transfer.py     leadership transfer
    cluster_version.py, write_barrier.py:
                    the values that entries set for upgrades and for backups
    log.py, progress.py, quorum.py, config.py, errors.py, entry.py, membership.py, messages.py:
                    supporting values and data structures
    invariants.py   invariant checks after every step, for tests and the simulator

docs/internals/divergence.md explains the differences from the Raft paper and thesis.
"""
