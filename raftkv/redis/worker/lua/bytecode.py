"""Patches bytecode so that an error in `return redis.call(...)` reports the correct line number.

Such a statement is a tail call. Lua keeps the caller's frame if the callee is a C function, as in Redis, but drops it
if the callee is a Lua function, as here. This module therefore converts the tail calls of a script's outermost function
into plain calls. Inner functions keep their tail calls, because they may recurse without bound. An error in one of
those reports the line that called the inner function.

The bytecode layout is that of Lua 5.1's ldump.c and lopcodes.h, in native byte order.
"""

from __future__ import annotations

import struct
from typing import Final

_HEADER_BYTES: Final = 12
_NAME_LENGTH: Final = struct.Struct("N")
_INSTRUCTION_COUNT: Final = struct.Struct("12xi")
"""The count follows the function's two line numbers and its four sizes of one byte each."""
_OPCODE_MASK: Final = 0x3F
_CALL: Final = 28
_TAIL_CALL: Final = 29


def without_outer_tail_calls(dumped: bytes) -> bytes:
    """Return the output of `string.dump` with plain calls in place of the outermost function's tail calls.

    The compiler puts a return of all results behind each tail call, so only the opcode has to change.
    """
    assert dumped.startswith(b"\x1bLua\x51\0")
    behind_name = _HEADER_BYTES + _NAME_LENGTH.size + _NAME_LENGTH.unpack_from(dumped, _HEADER_BYTES)[0]
    (count,) = _INSTRUCTION_COUNT.unpack_from(dumped, behind_name)
    start = behind_name + _INSTRUCTION_COUNT.size
    code = bytearray(dumped)
    instructions = memoryview(code)[start : start + 4 * count].cast("I")
    for index, instruction in enumerate(instructions):
        if instruction & _OPCODE_MASK == _TAIL_CALL:
            instructions[index] = instruction & ~_OPCODE_MASK | _CALL
    return bytes(code)
