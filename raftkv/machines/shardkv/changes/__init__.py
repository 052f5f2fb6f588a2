"""The records of past changes. Watches read a history in memory, and undo reads journals that are stored in the shards.

history        the recent changes of the group's keys, in bounded memory
watch_reads    answers watchers' polls from the history

journals       records what the changes of retained prefixes replace, and trims old records
journal_rows   the rows of retention rules and journals
journal_reads  answers clients' reads of rules and journals
"""
