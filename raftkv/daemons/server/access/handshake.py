"""Authenticates a native connection, before anything believes its hello.

A hello names a role, an address and a cluster version. Acting on a forged one could redirect this daemon or end its
process. So while authentication is on, a hello that claims to be from a daemon is refused unless the cluster key is
proved.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from raftkv.protocol.credentials import NONCE_BYTES, Challenge, decode_claim
from raftkv.protocol.errors import Malformed, NotAuthenticated
from raftkv.protocol.messages import credentials_in, decode_hello, request_in
from raftkv.protocol.users import NODE, Mode

if TYPE_CHECKING:
    from raftkv.daemons.server.access.logins import Login, Logins
    from raftkv.protocol.messages import Hello
    from raftkv.protocol.transport.connection import Connection

NO_KEY = "a daemon must prove the cluster key; start it with --cluster-key"


class Handshake:
    """The handshake of one accepted connection. `admit(connection, hello, login)` is called if it succeeds."""

    def __init__(self, logins: Logins, admit: Callable[[Connection, Hello, Login], None]) -> None:
        self.login: Login | None = None
        self._logins = logins
        self._admit = admit

    def on_hello(self, connection: Connection, frame: list[Any]) -> None:
        """Handle the first frame. Raise a RaftKVError to refuse the connection."""
        logins = self._logins
        hello, claim = decode_hello(frame), decode_claim(credentials_in(frame))
        login = self.login = logins.connect(connection.peername, connection.certificate_name(), connection.refuse)
        connection.on_frame = _refuse_early_frame
        if claim.has_key and logins.key is not None:
            challenge = Challenge(logins.key, frame, logins.entropy(NONCE_BYTES))
            connection.depend_on(logins.key.reloader)

            def on_proof(_: Connection, proof: list[Any]) -> None:
                connection.on_frame = _refuse_early_frame
                try:
                    challenge.verify(proof)
                except NotAuthenticated as error:
                    raise logins.failed(login, error.reason) from None
                logins.trust(login, claim.users_num)
                self._admit(connection, hello, login)

            connection.on_frame = on_proof
            connection.send(challenge.frame)
            return
        if hello.role != "client" or hello.purpose != "client":
            if logins.key is not None and logins.is_enforced(login):
                raise logins.failed(login, NO_KEY)
            login.is_within = lambda: False
            if logins.table.mode == Mode.TRIAL:
                logins.refuse(login, f"the handshake of {hello}", NODE)
        elif claim.user:
            logins.log_in(login, claim.user, claim.secret_hash)
        self._admit(connection, hello, login)
        if hello.purpose == "client" and (request := request_in(frame)) is not None:
            connection.on_frame(connection, request)  # checked like any later request


def _refuse_early_frame(connection: Connection, frame: list[Any]) -> None:
    raise Malformed("a message arrived before the handshake was complete")
