"""The decoders and rules accept exactly the commands that the hand-written validators of release 0.4.0 accept.

Otherwise replicas of the two releases would diverge. msgspec takes part in that decision, so its version is pinned.
"""

from __future__ import annotations

import os
import subprocess
import sys

import msgpack
import pytest

from raftkv.machines.codec import CONTROLLER_COMMANDS, COORDINATOR_COMMANDS, GROUP_COMMANDS
from raftkv.machines.results import BAD_REQUEST, BUSY
from raftkv.machines.rules import refuse
from tests.compatibility.mutated_commands import SAMPLES, STATES, mutations, verdict
from tests.compatibility.old_release import LEVELS, ROOT, old_environment

CODECS = {"group": GROUP_COMMANDS, "controller": CONTROLLER_COMMANDS, "coordinator": COORDINATOR_COMMANDS}


@pytest.mark.parametrize("role", CODECS)
def test_every_released_command_has_a_valid_sample_that_encodes_to_the_same_bytes(role):
    codec = CODECS[role]
    released = {number for number, kind in codec.kinds.items() if kind.since <= LEVELS["0.4.0"]}
    assert {number for number, *_ in SAMPLES[role]} == released
    for encoded in map(msgpack.packb, SAMPLES[role]):
        command = codec.decode(encoded)
        assert refuse(command, *STATES[role][0]) is None, command
        assert command.encode() == msgpack.packb(command.to_array()) == encoded


@pytest.mark.long
@pytest.mark.parametrize("role", CODECS)
def test_mutated_commands_get_the_verdicts_of_release_0_4_0(role):
    environment = old_environment("0.4.0")
    environment["PYTHONPATH"] += os.pathsep + str(ROOT)
    program = [sys.executable, "-m", "tests.compatibility.mutated_commands", role]
    codec, differences, counts = CODECS[role], [], {True: 0, False: 0}
    with subprocess.Popen(program, env=environment, stdout=subprocess.PIPE) as old:
        mutated = (each for sample in SAMPLES[role] for each in mutations(sample))
        for encoded, expected in zip(mutated, msgpack.Unpacker(old.stdout), strict=True):
            command = codec.decode(encoded)
            for state, theirs in zip(STATES[role], expected, strict=True):
                ours = verdict(refuse(command, *state))
                is_also_malformed = (theirs, ours) == ([BUSY], [BAD_REQUEST])  # types are now checked first
                if ours != theirs and not is_also_malformed:
                    differences.append((encoded[:100], len(encoded), state, theirs, ours))
            is_valid = not expected[0]
            counts[is_valid] += 1
            if is_valid:
                assert codec.decode_entry(b"\x92" + encoded + b"\xc0")[0] == command  # beside a malformed one
                assert codec.decode_entry(b"\x91" + encoded) == [command]
    assert differences[:20] == []
    assert min(counts.values()) > 500
