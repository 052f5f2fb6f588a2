"""The connections between a replica and the other replicas of its group. A module imports only modules listed above it.

    claims        detects two processes that claim to be the same replica
    transport     sends and receives Raft messages on established connections
    directory     each member's address and replica ID, from the log and from handshakes
    hello         builds this replica's handshake message (the hello)
    identity      checks a peer's hello, and tracks the daemons that ask to join
    bootstrap     how a replica with an empty data directory gets its first membership
    versions      whether all members support a cluster version
    discovery     updates the connections when the membership or a peer's address changes
    outbound      the handshake on the links that this replica dials
    inbound       the handshake on the connections that peers open
    peers         creates and connects these components

Every connection begins with a hello in each direction. Only `outbound` and `inbound` hand a connection to `transport`
or a hello to `discovery`, and only after `identity` has accepted the hello. So no message from a foreign or wiped
replica reaches the Raft core.

A replica has two identifiers. Its *replica ID* is the daemon's `--id`, which operators use and a replacement inherits
(`place` in JSON). Its *member ID* (`number`) identifies it to Raft and belongs to one data
directory. `peer` is always a member ID.
"""
