"""Authentication, permissions and the audit log (docs/decisions/0024-authentication.md).

    logins      who each connection is, and what it may do; closes connections on revocation
    checks      checks a native request against the permissions that its class declares
    handshake   authenticates a native connection
    node        this daemon's credentials towards other daemons
    freshness   confirms after a start that the user table is current
    exposure    keeps a daemon or node from serving an open cluster to the network
    audit       the audit log; audit_file is the file of `--audit-log`

A request is checked once, by the daemon that receives it from the user. That daemon then acts with the cluster key.
The Redis gateway has its own table of permissions, and shares everything else.
"""
