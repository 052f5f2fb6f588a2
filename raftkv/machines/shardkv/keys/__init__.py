"""The keys of a shard group: how they are stored, and how clients read and write them outside transactions.

keyspace           the only reader and writer of value rows
expiry             the index of expiring keys
delete_marks       the versions of recently deleted keys, for Redis' WATCH

writes             executes client writes: checks locks and conditions, and calls the keyspace
clearing           plans `Clear`, which deletes all of a shard's keys with a prefix
slices             plans `DeleteSlice`, which deletes a bounded number of them

reads              client reads and scans, and reads of a whole shard for a backup
ranges             scans and counts of several shards
page_cache         the latest short pages of those scans

collection_rows    stores collections in rows
collection_writes  executes writes to collections
receipts           the elements that blocking pops have taken, and large replies
replayed_rows      stores the rows of a continuous backup in closed shards

key_samples        counts requests by key, while an operator samples them
"""
