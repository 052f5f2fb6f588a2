"""Daemons of release 0.6.0 match these texts in the replies of later releases."""

from raftkv.machines.commands.keys import Operate
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.error_texts import IS_DAMAGED, REQUIRES_CLUSTER_VERSION, STALE_FORWARDER


def test_matched_texts_never_change() -> None:
    assert IS_DAMAGED == "the collection is damaged; delete the key, or restore it"
    assert STALE_FORWARDER == "the daemon that forwards this request has not received the latest user table yet"
    assert REQUIRES_CLUSTER_VERSION == "requires cluster version"


def test_command_above_the_groups_version_is_refused_with_the_matched_text() -> None:
    _, reason = KvMachine(1).too_early(Operate)
    assert REQUIRES_CLUSTER_VERSION in reason
