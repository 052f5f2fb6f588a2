"""The commands of `raftkv-ctl`.

A command is one module, with its entry, handler, result type and output formats, and one line in `index`. The help
imports all of these modules. So a handler imports the work that needs rich, the storage layer or the state machines.

Groups and shards:

    join               Join; join_check validates its addresses first
    leave              Leave
    losses             Leave --lost; endangered_transactions lists the transactions that it may abort
    salvaged_votes     Leave --lost --salvaged
    move, wait, plan   Move, Wait and Plan
    reassignment       the wait and the result that Join, Leave and Move share
    shards/            Shards and Balance; waiting for shard migrations

Replicas and nodes:

    replicas           Replace, Add, Remove and Lead; members makes their changes
    nodes/             Init, Nodes, Scale, Drain, Decommission and Repair

Monitoring:

    query              Query
    status/            Status
    top                Top
    open_transactions  Txns
    hot, slow          Hot and Slow
    clients, events    Clients and Events
    bug_report         Report; redaction decides what it may contain

Maintenance and users:

    upgrade            Upgrade
    verify             Verify
    retain             Retain, and other commands' notices about retention rules
    backups/           Backup, Backups and Restore
    users              Users, Secret, Allow, Deny and Auth

Shared by several commands:

    arguments          parses groups and numbers
    lost_rules         sets retention rules again after Restore and Leave --lost
    local_admin        keeps the admin of a secure local cluster from being locked out
    terminal_wording   rewords the output of Status and Upgrade for a terminal
"""
