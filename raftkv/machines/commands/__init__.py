"""The commands of the replicated logs. Each is declared once, as a class whose tag is its number.

    base           `Command`, and `SessionCommand` for those that are applied exactly once
    keys           a client's writes to one key or one prefix
    transactions   commits, votes, decisions and locks in a shard group
    migration      the steps of a shard's migration, at its destination and at its source
    maintenance    a shard group's configurations, purges, last leave and restores
    replicated     what shard groups and coordinators copy from the controllers
    controller     the controllers' commands
    coordinator    the coordinators' commands

A command is encoded as the msgpack array of its number and its fields. Logs store that array, so a number is never
changed or reused, and a class never gains, loses or reorders a field. The bounds of a field decide what replicas
accept, so they are frozen as well. Any change needs a new command with an unreleased cluster version
(docs/internals/cluster-versions.md).

`machines/codec.py` decodes commands, and `machines/rules.py` has the checks that field types can't express. mypyc must
not compile this package.
"""
