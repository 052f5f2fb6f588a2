"""Handles INSPECT: passes each request to the part of the daemon that answers it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftkv.daemons.client_connection import ClientConnection, Verb
from raftkv.protocol.errors import BadRequest


def inspect_verb(name: str, handlers: Mapping[int, Verb]) -> Verb:
    """Return the handler of INSPECT. `handlers` has one for each operation, which gets the arguments as its body."""

    def handle(client: ClientConnection, request_id: int, body: list[Any]) -> None:
        handler = handlers.get(body[0]) if body and type(body[0]) is int else None
        if handler is None:
            raise BadRequest(f"{name} does not support this INSPECT operation")
        handler(client, request_id, body[1:])

    return handle
