"""The connections between a replica and the other replicas of its group. A module imports only modules listed above it.

    transport     sends and receives Raft messages on established connections
    directory     what the log and the peers' hellos say about each member: its address and replica ID
    hello         builds the hello that this replica sends
    identity      checks a peer's hello, and tracks the daemons that ask to join
    bootstrap     how a replica with an empty data directory gets its first membership
    versions      whether all members support a cluster version
    discovery     keeps the connections in step with the membership and with the peers' addresses
    outbound      the handshake on the links that this replica dials
    inbound       the handshake on the connections that peers open
    peers         creates and connects these components

Every connection begins with a hello in each direction. Only `outbound` and `inbound` hand a connection to `transport`
or a hello to `discovery`, and only after `identity` has accepted the hello. So no message from a foreign or wiped
replica reaches the Raft core.

A replica has two identifiers. Its *replica ID* is the daemon's `--id`, which operators use and a replacement inherits
(`place` in the membership and in JSON). Its *number* identifies it to Raft and belongs to one data directory. `peer` is
always a number.
"""
