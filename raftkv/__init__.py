"""RaftKV: a sharded, replicated, linearizable key-value store on Raft.

    import raftkv

    with raftkv.connect() as kv:  # or: async with raftkv.connect_async() as kv:
        kv.put("greeting", "hello")
        print(kv.get("greeting").text)

This package exports all public names. They are imported lazily, because every command imports the package.
"""

__version__ = "0.7.0"

_NAMES = {
    "client.txn.attempts": "Attempts",
    "client.connecting": "connect connect_async",
    "client.admin.controllers": "Controllers Status",
    "client.kv": "RaftKV",
    "client.admin.losses": "Forecast",
    "client.admin.members": "MemberChange",
    "client.recipes.kept_key": "KeptKey",
    "client.recipes.lock": "Lock",
    "client.recipes.observers": "Leader",
    "client.snapshots": "Snapshot",
    "client.blocking.clients": "SyncControllers SyncRaftKV",
    "client.blocking.snapshots": "SyncSnapshot",
    "client.blocking.transactions": "SyncTransaction",
    "client.blocking.watch": "SyncKeptKey SyncLock SyncWatch",
    "client.txn.core": "TxnPhase",
    "client.txn.transaction": "Transaction",
    "client.txn.status": "TxnStatus",
    "client.undo.changes": "PastChange",
    "client.undo.prefixes": "Undone",
    "client.undo.rules": "Retention",
    "client.admin.users": "Grant UserChange UserInfo Users",
    "client.values": "ExpiringValue Value Values",
    "client.watch.events": "Change Changes Event Progress Reset Synced",
    "client.watch.stream": "Watch",
    "machines.shard_map": "ShardMap",
    "machines.slots": "shard_of",
    "protocol.credentials": "ClusterKey",
    "protocol.errors": """
        Aborted BadCounter BadRequest BadShard BadVersion Busy CasMismatch CommitUnknown Conflict ConnectFailed
        ConnectionLost Denied DrainOver Expired GroupExists HandshakeRefused Interrupted LastGroup ListLost Locked
        LockLost LockTimeout Malformed MigrationRefused NoAnswer NoSuchConfig NoSuchGroup NotAuthenticated NotHolder
        NotLeader OutcomeUnknown RaftKVError ReplicaMustBeReplaced ServerError ShuttingDown StatusWithheld Superseded
        Timeout TlsRefused TooLarge TooOld Unavailable Unconfirmed VersionMismatch WrongCluster WrongGroup WrongPeer
        NotRetained SnapshotLost TargetExists TlsRequired UndoConflict UndoRefused WrongType
    """,
    "protocol.member_messages": "MemberOp",
    "protocol.tls": "BadTls client_context",
}
_MODULES = {name: module for module, names in _NAMES.items() for name in names.split()}

__all__ = [*_MODULES]


def __getattr__(name: str) -> object:
    from importlib import import_module

    if name == "testing":
        return import_module("raftkv.testing")
    if name not in _MODULES:
        raise AttributeError(f"module 'raftkv' has no attribute {name!r}")
    found = globals()[name] = getattr(import_module(f"raftkv.{_MODULES[name]}"), name)
    return found


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULES})
