"""The commands that measure and balance shards, and the wait for migrations.

command         Shards; report has its result
balancing       Balance and Plan Balance; balance_plan chooses the moves, and balance_report has the result
migration_wait  waits for shard migrations to finish; migration_display shows their progress
"""
