"""The records of past changes. Watches read a history in memory, undo reads journals, and a follower reads trails.

history        the recent changes of the group's keys, in bounded memory
watch_reads    answers watchers' polls from the history

journals       records what the changes of retained prefixes replace, and trims old records
journal_rows   the rows of retention rules and journals
journal_reads  answers clients' reads of rules and journals

trails         records the names of changed rows for a continuous backup
trail_reads    reads the rows that a trail names
"""
