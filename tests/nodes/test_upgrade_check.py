"""Which nodes of an earlier release keep the cluster version from rising."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from raftkv.daemons.controller.reconciler import Reconciler
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.node_records import Node, NodeState


@pytest.mark.parametrize(
    ("reported", "listed", "is_refused"),
    [
        (NodeState.ACTIVE, NodeState.ACTIVE, True),
        (NodeState.LEAVING, NodeState.LEAVING, True),
        (NodeState.LEAVING, NodeState.REMOVED, False),
        (NodeState.ACTIVE, None, True),
        (NodeState.REMOVED, None, False),
    ],
)
def test_an_old_node_blocks_the_upgrade_unless_it_is_decommissioned(reported, listed, is_refused):
    node, reconciler = Node(b"id", "a:7000", "", reported), Mock()
    reconciler._observer.reports = [Mock(node=node, release="0.6.0", highest=5)]
    reconciler._machine.nodes.table.nodes = {} if listed is None else {node.id: node._replace(state=listed)}
    reconciler._reports = lambda: Reconciler._reports(reconciler)
    with pytest.raises(BadRequest, match="a:7000 runs release 0") if is_refused else nullcontext():
        Reconciler.check_cluster_version(reconciler, PRESENT.cluster_version(6))
