"""Placement and repair on a cluster of nodes (docs/decisions/0036-nodes.md).

    table        the node table as an immutable value
    book         the table in the controllers' state machine, and its coupling to the shard map
    facts        the table, joined with what the nodes report
    observer     keeps the reports and the timers, and produces the facts
    planner      decides the next steps from the facts; steps has their types
    bookkeeping  the steps that make the table follow the groups' memberships, and delete directories
    moves        the steps that repair, add, evacuate and balance replicas
    scaling      the steps that create and end groups
    leaders      chooses leadership transfers
    targets      which nodes may take a replica, and which is best
    permits      when a node may stop
    operations   validates operators' commands, and turns them into changes
    overview     the report of `raftkv-ctl nodes`

Only `table` and `book` are replicated. The rest runs on the controllers' leader, and starts afresh after an election.
"""
