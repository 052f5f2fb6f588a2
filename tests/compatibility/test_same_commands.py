"""The decoders and rules accept exactly the commands that the baseline accepts.

Otherwise replicas of two releases would diverge. msgspec takes part in that decision, so its version is pinned.
"""

from __future__ import annotations

import subprocess

import msgpack
import pytest

from raftkv.machines.codec import CONTROLLER_COMMANDS, COORDINATOR_COMMANDS, GROUP_COMMANDS
from raftkv.machines.rules import refuse
from tests.compatibility.mutated_commands import SAMPLES, mutated, states, verdict
from tests.compatibility.old_release import CLUSTER_VERSIONS, VERSION, old_module_command, old_test_environment

CODECS = {"group": GROUP_COMMANDS, "controller": CONTROLLER_COMMANDS, "coordinator": COORDINATOR_COMMANDS}


def numbers_of(role):
    return {number for number, kind in CODECS[role].kinds.items() if kind.since <= CLUSTER_VERSIONS[VERSION]}


@pytest.mark.parametrize("role", CODECS)
def test_every_released_command_has_a_valid_sample_that_encodes_to_the_same_bytes(role):
    codec = CODECS[role]
    assert {number for number, *_ in SAMPLES[role]} == numbers_of(role)
    for encoded in map(msgpack.packb, SAMPLES[role]):
        command = codec.decode(encoded)
        assert refuse(command, *states(role, CLUSTER_VERSIONS[VERSION])[0]) is None, command
        assert command.encode() == msgpack.packb(command.to_array()) == encoded


@pytest.mark.long
@pytest.mark.parametrize("role", CODECS)
def test_mutated_commands_get_the_same_verdicts(role):
    numbers = numbers_of(role)
    program = old_module_command("tests.compatibility.mutated_commands", role, *map(str, numbers))
    codec, differences, counts = CODECS[role], [], {True: 0, False: 0}
    with subprocess.Popen(program, env=old_test_environment(), stdout=subprocess.PIPE) as old:
        for encoded, expected in zip(mutated(role, numbers), msgpack.Unpacker(old.stdout), strict=True):
            command = codec.decode(encoded)
            for state, theirs in zip(states(role, CLUSTER_VERSIONS[VERSION]), expected, strict=True):
                ours = verdict(refuse(command, *state))
                if ours != theirs:
                    differences.append((encoded[:100], len(encoded), state, theirs, ours))
            is_valid = not expected[0]
            counts[is_valid] += 1
            if is_valid:
                assert codec.decode_entry(b"\x92" + encoded + b"\xc0")[0] == command  # beside a malformed one
                assert codec.decode_entry(b"\x91" + encoded) == [command]
    assert differences[:20] == []
    assert min(counts.values()) > 500
