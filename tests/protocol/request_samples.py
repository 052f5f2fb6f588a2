"""One request of each class, with the verb and body that release 0.4.0 sends for it in configuration 9."""

import msgpack

from raftkv.protocol.node_records import Node
from raftkv.protocol.parts import Part, ScannedRange
from raftkv.protocol.replies.nodes import ChildReport, Creation, Departure, Origin, Repair, Report
from raftkv.protocol.request_codec import RequestKinds, decode
from raftkv.protocol.requests import (
    backups,
    cluster,
    commands,
    coordinators,
    gateway,
    inspection,
    migration,
    nodes,
    pins,
    reads,
    watches,
)

KINDS = RequestKinds()
CONFIG_NUM = 9
ID, OTHER_ID = b"\0" * 8 + b"i" * 8, b"\0" * 8 + b"o" * 8
NODE, NODE_ARRAY = Node(b"n" * 8, "n:1", "z"), [b"n" * 8, "n:1", "z", 1]
PARTS = [Part(0, [(b"r", 5)], [(b"w", b"v")])]
SCANNED = [Part(0, [], [], [ScannedRange(b"p", b"p1", None, 2)])]

CHILD_ARRAY = [10, 4, ID, None, False, -1, 0, "", 0, False, 0, ""]
SAMPLES = [
    (commands.WriteRequest(b"c"), 1, [9, b"c"]),
    (commands.TxnRequest(b"c"), 9, [9, b"c"]),
    (commands.ControlRequest(b"c"), 5, [b"c"]),
    (commands.RestoreRequest(b"c"), 15, [b"c"]),
    (reads.Get(32, 7, b"k"), 2, [9, 32, 1, 7, b"k"]),
    (reads.Scan(2, 7, b"p", b"a", 10, 99), 2, [9, 2, 2, 7, b"p", b"a", 10, 99]),
    (reads.ReadOutcome(0, 7, ID), 2, [9, 0, 3, 7, ID]),
    (reads.Check(0, 7, [b"k"]), 2, [9, 0, 4, 7, [b"k"]]),
    (reads.ScanShards(0, 7, b"p", None, 10, 99, [7, 8]), 2, [9, 0, 5, 7, b"p", None, 10, 99, [7, 8]]),
    (reads.Gets(0, 7, [b"k", b"l"]), 2, [9, 0, 6, 7, [b"k", b"l"]]),
    (reads.ReadShards(1, 0), 2, [9, 1, 7, 0]),
    (reads.Exists(0, 7, [b"k"]), 2, [9, 0, 8, 7, [b"k"]]),
    (reads.Queue(256, 7, ID, [b"k"]), 2, [9, 256, 9, 7, ID, [b"k"]]),
    (reads.Query(0, 7, b"k", b"\x90"), 2, [9, 0, 10, 7, b"k", b"\x90"]),
    (reads.ReadNodes(4, 7, b"k", 5, [1, 2]), 2, [9, 4, 11, 7, b"k", 5, [1, 2]]),
    (reads.Range(0, 7, b"p", b"a", b"z", [7, 8], 10, 99, 2), 2, [9, 0, 12, 7, b"p", b"a", b"z", [7, 8], 10, 99, 2]),
    (reads.CheckRange(0, 7, b"p", b"a", None, [7], (1, 2, 3)), 2, [9, 0, 13, 7, b"p", b"a", None, [7], [1, 2, 3]]),
    (reads.Versions(0, 7, [b"k"]), 2, [9, 0, 14, 7, [b"k"]]),
    (reads.ReadRules(0, 7, b"p", [7, 8]), 2, [9, 0, 15, 7, b"p", [7, 8]]),
    (reads.ReadJournal(0, 7, b"p", b"", True, (5, 1), 10, 99, 3), 2, [9, 0, 16, 7, b"p", b"", True, [5, 1], 10, 99, 3]),
    (reads.ReadTrails(0, 7, ID, [(7, 5), (8, 6)], 99), 2, [9, 0, 17, 7, ID, [[7, 5], [8, 6]], 99]),
    (reads.ReadUsers(0, 7), 2, [9, 0, 18, 7]),
    (reads.PinnedRead(reads.Get(160, 7, b"k"), ID), 2, [9, 160, 1, 7, b"k", ID]),
    (reads.PinnedRead(reads.ReadShards(128, 7), ID), 2, [9, 128, 7, 7, ID]),
    (watches.WatchStart(16, b"k", 7), 19, [1, 16, b"k", 7]),
    (
        watches.WatchPoll(64, b"p", 500, 4, 5, 6, b"\x03", [(0, 3)], [(2, 6)], [(1, b"a")]),
        19,
        [2, 64, b"p", 500, 4, 5, 6, b"\x03", [[0, 3]], [[2, 6]], [[1, b"a"]]],
    ),
    (watches.WatchTurn(0, b"k", 7, 500), 19, [3, 0, b"k", 7, 500]),
    (watches.WatchChange(0, b"k", 7, 500, 5), 19, [4, 0, b"k", 7, 500, 5]),
    (coordinators.CoordinateCommit(ID, PARTS), 10, [1, ID, [[0, [[b"r", 5]], [[b"w", b"v"]]]]]),
    (coordinators.CoordinateCommit(ID, SCANNED), 10, [1, ID, [[0, [], [], [[b"p", b"p1", None, 2]]]]]),
    (coordinators.CoordinateResolve(ID, [7, 8]), 10, [2, ID, [7, 8]]),
    (coordinators.CoordinateStatus(ID), 10, [3, ID]),
    (coordinators.CoordinateDoubt([ID]), 10, [4, [ID]]),
    (coordinators.CoordinateRecover([(ID, [7, 8])]), 10, [5, [[ID, [7, 8]]]]),
    (coordinators.CoordinateSnapshot(), 10, [6]),
    (coordinators.CoordinateDefer(500), 10, [7, 500]),
    (pins.SnapshotServed(), 20, [9, 1]),
    (pins.SnapshotHold(ID, 500, [OTHER_ID]), 20, [9, 2, ID, 500, [OTHER_ID]]),
    (pins.SnapshotConfirm(ID, 4, 5), 20, [9, 3, ID, 4, 5]),
    (pins.SnapshotCancel(ID), 20, [9, 4, ID]),
    (pins.SnapshotOpen(ID), 20, [9, 5, ID]),
    (pins.SnapshotRelease(ID), 20, [9, 6, ID]),
    (migration.ShardList(7, 2, 3, 4), 7, [1, 7, 2, 3, 4]),
    (migration.ShardPull(7, 2, 3, 4, 5, b"c"), 7, [2, 7, 2, 3, 4, 5, b"c"]),
    (migration.ShardChanges(7, 2, 3, 4, 5, 6, b"c"), 7, [3, 7, 2, 3, 4, 5, 6, b"c"]),
    (migration.ShardFreeze(7, 2, 3, 4, 5, 6), 7, [4, 7, 2, 3, 4, 5, 6]),
    (migration.ShardRelease(7, 2, 3), 7, [5, 7, 2, 3]),
    (migration.ShardPages(7, 2, 3, 4, 5, 6, b"c", 99, True), 7, [6, 7, 2, 3, 4, 5, 6, b"c", 99, True]),
    (migration.ShardRoom(0, 2, 1), 7, [7, 0, 2, 1]),
    (migration.PausePops(2, "full"), 7, [8, 2, "full"]),
    (cluster.GetConfig(-1, 4, 500), 3, [-1, 4, 500]),
    (cluster.GetConfig(-1, 4, 500, ID), 3, [-1, 4, 500, ID]),
    (cluster.GetStatus(), 4, []),
    (cluster.GetHealth(), 17, []),
    (cluster.Transfer(2), 6, [2]),
    (cluster.Upgrade(3), 11, [3]),
    (cluster.CloseShards(2, 3), 8, [2, 3]),
    (cluster.ReplaceReplica(2, None, -1), 13, [1, 2, None, -1]),
    (cluster.AddReplica(2, "a:1", 5, ID), 13, [2, 2, "a:1", 5, ID]),
    (cluster.RemoveReplica(2, None, 5), 13, [3, 2, None, 5]),
    (cluster.ListUsers(), 18, [1]),
    (cluster.FetchUsers(5), 18, [2, 5]),
    (cluster.Forwards(5), 18, [3, 5]),
    (backups.SetWriteBarrier(5), 14, [1, 5]),
    (backups.BackupGoOn(5), 14, [2, 5]),
    (backups.BackupPrepare(5), 14, [3, 5]),
    (backups.BackupDescribe(5), 14, [4, 5]),
    (backups.BackupRead(5, 10, 99), 14, [5, 5, 10, 99]),
    (backups.BackupDrop(5), 14, [6, 5]),
    (backups.BackupDigest(5), 14, [7, 5]),
    (inspection.InspectSizes(), 21, [1]),
    (inspection.InspectSizes(7, 0, 5), 21, [1, 7, 0, 5]),
    (inspection.InspectHot(500), 21, [2, 500]),
    (inspection.InspectSlow(), 21, [3]),
    (inspection.InspectClients(), 21, [4]),
    (inspection.InspectEvents(500), 21, [8, 500]),
    (inspection.InspectLocks(7, b"p", 500), 21, [5, 7, b"p", 500]),
    (inspection.InspectHolder(7, b"k"), 21, [6, 7, b"k"]),
    (inspection.InspectHold(7, b"k", "id", 5, "h", 41, "p", "u"), 21, [7, 7, b"k", "id", 5, "h", 41, "p", "u"]),
    (nodes.DescribeNode(), 22, [1, None]),
    (nodes.StartController(Creation((NODE,), 1, 2, 32)), 22, [2, [[NODE_ARRAY], 1, 2, 32]]),
    (nodes.CreateCluster(Creation((NODE,), 1, 2, 32)), 22, [3, [[NODE_ARRAY], 1, 2, 32]]),
    (
        nodes.NodeReport(Report(NODE, b"b", 5, "0.4.0", 3, True, 99, (ChildReport(10, 4, ID, None),))),
        22,
        [4, [NODE_ARRAY, b"b", 5, "0.4.0", 3, True, 99, [CHILD_ARRAY], [], "", [], 0, False, ["", ""]]],
    ),
    (nodes.GetOverview(), 22, [5, None]),
    (nodes.Scale(2), 22, [6, 2]),
    (nodes.Decommission(Departure("n:1")), 22, [7, ["n:1", False, []]]),
    (nodes.SetRepair(Repair(True)), 22, [8, [True, None]]),
    (nodes.Drain("n:1"), 22, [9, "n:1"]),
    (nodes.RaiseReplicas(5), 22, [12, 5]),
    (nodes.DialBack(), 22, [10, None]),
    (nodes.DialPeer(2), 22, [13, 2]),
    (nodes.ForwardRedis(Origin("c:1", "n:2", None)), 22, [11, ["c:1", "n:2", None]]),
    (
        gateway.GatewayMessages("a:1", 77, 5, 500, [[0, b"c", b"m"], []], False),
        16,
        ["a:1", 77, 1, 5, 500, [[0, b"c", b"m"], []], False],
    ),
    (gateway.GatewayQuestion("a:1", 77, [b"PUBSUB"]), 16, ["a:1", 77, 2, [b"PUBSUB"]]),
]


def decoded(verb, body):
    """Return the request that a daemon would make of this body."""
    body = msgpack.unpackb(msgpack.packb(body))
    return decode(KINDS.of(verb, body), body)
