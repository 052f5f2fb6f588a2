"""Admission: the checks that every command passes before execution, whether from a pipeline, a MULTI or a script.

`admit` has no side effects. A pipeline uses it to look ahead, and admits a command again if it didn't join the run.
"""

from __future__ import annotations

from raftkv.protocol.users import READ, WRITE, Permissions
from raftkv.redis.commands.keys import check_target_database
from raftkv.redis.commands.pubsub import check_for_subscriber
from raftkv.redis.execution.command import Command, Kind, Spec, has_arity, wrong_arity
from raftkv.redis.execution.view import check_key
from raftkv.redis.permissions import Forbidden, lack_of
from raftkv.redis.session.state import Session
from raftkv.redis.table import HELP, IN_WORKER, LONG_ARGUMENTS_MIN, find
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import SHOWN_BYTES, Refusal, shown, without_secrets


def admit(session: Session, request: Request) -> Command:
    """Return the command, in the session's database. Raise Refusal if it is malformed, or not allowed there.

    If all that it lacks is a permission, the Refusal is `Forbidden`.
    """
    spec = _spec_for_script(session, request) if session.is_script else _spec_for_client(session, request)
    if spec.subcommands is not None and len(request) > 1:
        spec = _check_subcommand(spec, spec.subcommands, request)
    elif spec.is_costly and len(request) >= LONG_ARGUMENTS_MIN:
        spec = IN_WORKER.get(spec.name, spec)
    if spec.find_keys is not None:
        check_target_database(request, session.is_cluster)
    database = session.multi.database if session.multi.is_open else session.database
    command = Command(spec, request, database, session.reads_followers and not spec.may_write)
    if spec.uses_view:
        for key in command.keys:
            check_key(key)
    command.by_consumer = session.is_consumer
    login = session.login
    if login.user is not None:
        command.identity, command.lockable = session.identity, login.lockable
    if login.is_checked and not _is_allowed_on_keys(command, login.permissions):
        lack = lack_of(command, login.permissions)
        if lack is not None:
            raise Forbidden(command, lack)
    return command


def _is_allowed_on_keys(command: Command, permissions: Permissions) -> bool:
    """A shortcut for GET, SET and the like: `lack_of` gives the same answer."""
    spec = command.spec
    if not spec.is_plain or spec.find_needs is not None or spec.subcommands is not None:
        return False
    prefixes = permissions.read if spec.needs == READ else permissions.write if spec.needs == WRITE else ()
    for key in command.keys:  # noqa: SIM110 - a generator would cost more than the check
        if not key.startswith(prefixes):
            return False
    return True


def _spec_for_client(session: Session, request: Request) -> Spec:
    spec = find(request[0])
    if spec is None:
        raise _unknown(request)
    if not has_arity(request, spec.arity):
        raise wrong_arity(spec.name)
    if session.refused_database is not None and (spec.kind <= Kind.SCAN or spec.name == "watch"):
        raise Refusal(
            f"ERR SELECT {session.refused_database} was refused, so this connection has no database; "
            "run SELECT again to choose one"
        )
    if session.subscriber is not None and not session.resp3:
        check_for_subscriber(spec.name)
    return spec


def _spec_for_script(session: Session, request: Request) -> Spec:
    spec = find(request[0])
    name = shown(request[1]).lower() if spec is not None and spec.subcommands and request[1:] else "help"
    if spec is None or (name != "help" and name not in (spec.subcommands or ())):
        raise Refusal("ERR Unknown Redis command called from script")
    if not has_arity(request, spec.arity):
        raise Refusal("ERR Wrong number of args calling Redis command from script")
    if "noscript" in spec.flags:
        raise Refusal("ERR This Redis command is not allowed from script")
    if session.is_read_only_script and spec.may_write:
        raise Refusal("ERR Write commands are not allowed from read-only scripts.")
    return spec


def _check_subcommand(spec: Spec, subcommands: dict[str, tuple[int, int]], request: Request) -> Spec:
    """Return the row that executes the subcommand, or raise Refusal."""
    name = shown(request[1].lower())
    if name != "help" and name not in subcommands:
        if spec.name == "acl":
            raise Refusal("ERR only ACL WHOAMI is supported; manage users with `raftkv-ctl users`, `allow` and `deny`")
        raise Refusal(f"ERR unknown subcommand '{shown(request[1])}'. Try {spec.name.upper()} HELP.")
    arity, _ = (2, 0) if name == "help" else subcommands[name]
    if not has_arity(request, arity):
        raise wrong_arity(f"{spec.name}|{name}")
    return HELP[spec.name] if name == "help" else spec


def _unknown(request: Request) -> Refusal:
    arguments = ""
    for arg in request[1:]:
        if len(arguments) >= SHOWN_BYTES:
            break
        arguments += f"'{shown(without_secrets(arg[: 2 * SHOWN_BYTES])[: SHOWN_BYTES - len(arguments)])}' "
    return Refusal(f"ERR unknown command '{shown(request[0])}', with args beginning with: {arguments}")
