"""The controllers' state machine: the numbered configurations, and the other state of the whole cluster.

Start with `machine`, which keeps the configurations and connects the other modules. The node table is in
`machines/nodes/`.

    balance          assigns shards to groups evenly, with the fewest migrations
    directory        each group's initial members and current addresses
    last_leave_book  the latest attempt of the last groups to leave
    restore_book     the latest restore, and the time of the last backup
    follower_book    the chain of the continuous backup, and its follower's reports
    losses           records of groups that were declared lost
    user_changes     the commands that change users, permissions and the authentication mode
"""
