"""The commands of `raftkv-kv`. A command's module has its entry, its options, its handler and its output formats.

index              where each command is, in the order of the help

strings            Put, Get, Exists, Append, Incr, Cas
show               Show, which prints a key of any type
deleting           Delete
editing            Edit
where              Where
ls                 Ls
ranges             Scan, Count
watch              Watch
tree               Tree
copying            Cp, Mv
comparing          Diff
undo/              Changes and Undo; the notices about undoing a deletion
expiry             Ttl, Expire, Persist
importing          Import
exporting          Export
transaction        Begin, Commit, Abort, Txn
locks              Lock, Elect, Keep
locks_listing      Locks

options            the options that several commands share
key_hints          hints for an absent key or prefix that looks escaped or like a glob pattern
editor             runs the user's editor
jobs/              runs the COMMAND of Lock, Elect, Keep and Watch
watch_events       the events of Watch, and their output formats
watch_program      runs the COMMAND of Watch for one event
watch_state        the file of Watch --state
import_options     the options of Import
deploying          Import --atomic and --prune
sources            opens the source of an Import or a Diff
from_redis/        reads a Redis server as such a source
sorted_source      a source's pairs in key order, for comparing them with the cluster's
incoming           queues the records of an Import
whole_collections  buffers the parts of their collections
bulk_writes        stores them

The help, scripts and the shell import every command's module. So those modules import state machines and optional
packages only inside functions.
"""
