"""Field positions in the header with which every client session command begins. `commands.py` explains the fields.

The header is read several times for each write, and indexing its fields is faster than unpacking the command each time.
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.protocol.limits import ID_BYTES, NUMBER_MAX

NUMBER: Final = 0
"""The position of the command's number. Every command begins with it, even one that has no header."""
SHARD: Final = 1
CLIENT_ID: Final = 2
SEQ: Final = 3
FIRST_UNACKED: Final = 4
FIRST_SENT: Final = 5
KEY: Final = 6
"""The position of the first field behind the header. In a command that writes one key it is the key."""


def header_problem(command: list[Any], items: int) -> str | None:
    """Return what is wrong with a command's header, or with the number of its items, which must be `items`; or None."""
    if len(command) != items:
        return "wrong number of items in the command"
    client_id, seq, first_unacked = command[CLIENT_ID], command[SEQ], command[FIRST_UNACKED]
    first_sent_ms = command[FIRST_SENT]
    if type(client_id) is not bytes or len(client_id) != ID_BYTES:
        return "the client ID is not 16 bytes"
    if type(command[SHARD]) is not int or type(seq) is not int or type(first_unacked) is not int:
        return "a number in the command's header is not an integer"
    if not 0 < first_unacked <= seq <= NUMBER_MAX:
        return "the first unacknowledged sequence number is not between 1 and that of the request"
    if type(first_sent_ms) is not int or not 0 <= first_sent_ms <= NUMBER_MAX:
        return "the command has no timestamp (the cluster time at which it was first sent)"
    return None
