"""mypy rejects a wrong field at the sender of a command and in its handler."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """\
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.keys import Delete, Put
from raftkv.machines.commands.transactions import TxnCommit
from raftkv.machines.versioned import on
from raftkv.protocol.parts import Part

Put(*NO_SESSION, b"k", b"v", if_version=None)
Put(*NO_SESSION, b"k", b"v", if_verison=None)  # call-arg
Put(*NO_SESSION, b"k", b"v")  # call-arg
Put(*NO_SESSION, b"k", "v", None)  # arg-type
TxnCommit(b"txid", [Part(0, [(b"k", b"version")], [])])  # list-item

def handler(view: None, put: Put) -> int:
    put.valeu  # attr-defined
    put.ttl_ms  # attr-defined
    return put.value  # return-value

on(Put, handler)
on(Delete, handler)  # arg-type
"""


@pytest.mark.long
def test_misspelled_missing_and_mistyped_fields_are_type_errors(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", "--cache-dir", tmp_path, tmp_path / "program.py"]
    output = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True).stdout
    found = {(int(line), code) for line, code in re.findall(r"program.py:(\d+): error: .*\[(.+)\]$", output, re.M)}
    lines = enumerate(PROGRAM.splitlines(), 1)
    assert found == {(number, line.partition("# ")[2]) for number, line in lines if "# " in line}, output
