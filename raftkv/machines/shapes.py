"""Validates the shape of a shard group's commands. The same checks run before logging and when applying.

`moves.py`, `txn_commands.py` and `restore_commands.py` validate their own commands.
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.machines.addresses import located_problem
from raftkv.machines.commands import (
    APPEND_IF,
    CAS,
    CLEAR,
    CONFIG,
    CONFIG_LOST,
    DELETE,
    DELETE_IF,
    DELETE_SLICE,
    EXPIRE_IF,
    GROUP_COMMANDS,
    INCR,
    LOCATED,
    MAP_TIME,
    OPERATE,
    PURGE,
    PUT,
    PUT_EXPIRING,
    REAP,
    SERVE_AGAIN,
    SET,
    STOP_SERVING,
    USERS,
)
from raftkv.machines.counters import is_step
from raftkv.machines.header import KEY, NUMBER, SHARD, header_problem
from raftkv.machines.machine import Command
from raftkv.machines.moves import MOVE_OPS, shape_problem
from raftkv.machines.restore_commands import BACKUP_OPS, refuse_backup_fields
from raftkv.machines.results import TOO_LARGE, Result, bad_request
from raftkv.machines.slots import shard_of
from raftkv.machines.txn_commands import TXN_OPS, is_number, is_term, refuse_txn_shape
from raftkv.machines.users import users_problem
from raftkv.protocol.limits import ID_BYTES, KEY_BYTES_MAX, NUMBER_MAX, SLICE_KEYS_MAX, TXN_BYTES_MAX, VALUE_BYTES_MAX
from raftkv.protocol.losses import loss_problem

_ITEMS: Final = {number: spec.items for number, spec in GROUP_COMMANDS.items() if "client_id" in spec.fields}
"""How many items each command of a client's session has, by the command's number."""
_SET_ITEMS: Final = GROUP_COMMANDS[SET].items
_VALUE: Final = KEY + 1
"""The position of the value in a command that writes one key. APPEND and APPEND_IF have the suffix there, CAS the
expected value."""
_IF_VERSION: Final = KEY + 2
"""The position of the version that the key must have, in PUT, PUT_EXPIRING and APPEND_IF."""
_NEW: Final = KEY + 2
"""The position of the new value in a CAS."""
_OPERAND: Final = KEY + 1
"""The position of the only field after the key: DELETE_IF's version, INCR's increment, or OPERATE's operations."""


def refuse_shape(command: Command, shards: int, level: int) -> Result | None:
    """Return the refusal of a malformed command; None if it is well-formed.

    `command` may be anything that msgpack decodes to. `shards` is the cluster's number of shards, 0 if it isn't known
    yet. `level` is the group's cluster version.
    """
    if type(command) is not list or not command or type(command[NUMBER]) is not int:
        return bad_request("the command is not an array that begins with its number")
    number = command[NUMBER]
    if number == SET:
        return _refuse_set(command, shards)
    items = _ITEMS.get(number)
    if items is None:
        return _refuse_system(number, command, shards, level)
    problem = header_problem(command, items)
    if problem is not None:
        return bad_request(problem)
    if number == CLEAR:
        return _refuse_clear(command)
    if number == DELETE_SLICE:
        return _refuse_slice(command)
    refusal = _refuse_key(command[SHARD], command[KEY], shards)
    if refusal is not None or number == DELETE:
        return refusal
    if number == DELETE_IF:
        return None if is_number(command[_OPERAND]) else bad_request("the version is not a number")
    if number == INCR:
        return None if is_step(command[_OPERAND]) else bad_request("the increment is not a 64-bit integer")
    if number == OPERATE:
        if type(command[_OPERAND]) is not bytes:
            return bad_request("the operations are not bytes")
        return [TOO_LARGE, "the command", TXN_BYTES_MAX] if len(command[_OPERAND]) > TXN_BYTES_MAX else None
    if number == EXPIRE_IF:
        _, _, _, _, _, _, _, if_version, ttl_ms = command
        return _refuse_version(if_version) or (
            None if is_number(ttl_ms) else bad_request("the time to live is not a number")
        )
    refusal = _refuse_value(command[_VALUE])
    if refusal is not None:
        return refusal
    if number in (PUT, PUT_EXPIRING, APPEND_IF):
        refusal = None if command[_IF_VERSION] is None else _refuse_version(command[_IF_VERSION])
        if refusal is not None:
            return refusal
        if number == PUT_EXPIRING:
            _, _, _, _, _, _, _, _, _, ttl_ms, expires_ms = command
            if not is_term(ttl_ms, expires_ms):
                return bad_request("the expiry is neither a time to live nor an absolute time")
    elif number == CAS:
        new = command[_NEW]
        if type(new) is not bytes:
            return bad_request("the new value is not bytes")
        if len(new) > VALUE_BYTES_MAX:
            return [TOO_LARGE, "the new value", VALUE_BYTES_MAX]
    return None


def _refuse_set(command: Command, shards: int) -> Result | None:
    if len(command) != _SET_ITEMS:
        return bad_request("wrong number of items in the command")
    _, shard, key, value, ttl_ms, expires_ms = command
    is_persistent = type(ttl_ms) is int and type(expires_ms) is int and ttl_ms == expires_ms == 0
    if not is_persistent and not is_term(ttl_ms, expires_ms):
        return bad_request("the expiry is neither a time to live nor an absolute time")
    return _refuse_key(shard, key, shards) or _refuse_value(value)


def _refuse_key(shard: Any, key: Any, shards: int) -> Result | None:
    if type(key) is not bytes:
        return bad_request("the key is not bytes")
    if len(key) > KEY_BYTES_MAX:
        return [TOO_LARGE, "the key", KEY_BYTES_MAX]
    if type(shard) is not int or (shards and shard != shard_of(key, shards)):
        return bad_request("the key does not belong to this shard")
    return None


def _refuse_system(number: int, command: Command, shards: int, level: int) -> Result | None:
    if number in MOVE_OPS:
        problem = shape_problem(command)
        return None if problem is None else bad_request(problem)
    if number in TXN_OPS:
        return refuse_txn_shape(command, shards, level)
    if number not in GROUP_COMMANDS:
        return bad_request("unknown command")
    if len(command) != GROUP_COMMANDS[number].items:
        return bad_request("wrong number of items in the command")
    _, *fields = command
    if number in BACKUP_OPS:
        return refuse_backup_fields(number, fields)
    if number in (STOP_SERVING, SERVE_AGAIN, PURGE):
        least = 0 if number == PURGE else 1
        good = all(type(field) is int and least <= field <= NUMBER_MAX for field in fields)
        return None if good else bad_request("an argument is not a number")
    if number == REAP:
        shard, owner = fields
        good = is_number(shard) and type(owner) is bytes and len(owner) == ID_BYTES
        return None if good else bad_request("malformed REAP: expected a shard and an owner ID")
    if number in (LOCATED, USERS):
        problem = located_problem(*fields) if number == LOCATED else users_problem(*fields)
        return None if problem is None else bad_request(problem)
    field, *loss = fields
    if number in (CONFIG, CONFIG_LOST) and type(field) is not bytes:
        return bad_request("the configuration is not bytes")
    if number == CONFIG_LOST:
        problem = loss_problem(*loss)
        return None if problem is None else bad_request(problem)
    if number == MAP_TIME and not is_number(field):
        return bad_request("the cluster time is not a number")
    return None


def _refuse_value(value: Any) -> Result | None:
    if type(value) is not bytes:
        return bad_request("the value is not bytes")
    return [TOO_LARGE, "the value", VALUE_BYTES_MAX] if len(value) > VALUE_BYTES_MAX else None


def _refuse_clear(command: Command) -> Result | None:
    _, shard, _, _, _, _, prefix, spared = command
    if not is_number(shard) or type(prefix) is not bytes or type(spared) is not bytes:
        return bad_request("the shard is not a number, or a prefix is not bytes")
    if max(len(prefix), len(spared)) > KEY_BYTES_MAX:
        return [TOO_LARGE, "the prefix", KEY_BYTES_MAX]
    return (
        bad_request("the prefix to keep must start with the prefix to delete")
        if spared and not spared.startswith(prefix)
        else None
    )


def _refuse_slice(command: Command) -> Result | None:
    _, shard, _, _, _, _, prefix, low, high, rows_max = command
    if not is_number(shard) or type(rows_max) is not int or not 0 < rows_max <= SLICE_KEYS_MAX:
        return bad_request(f"the shard is not a number, or the number of keys is not between 1 and {SLICE_KEYS_MAX}")
    refusal = _refuse_key(shard, prefix, 0) or _refuse_key(shard, low, 0)
    return refusal if refusal or high is None else _refuse_key(shard, high, 0)


def _refuse_version(version: Any) -> Result | None:
    if version is None or is_number(version):
        return None
    return bad_request("the expected key version must be a number or nil")
