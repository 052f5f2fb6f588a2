"""`raftkv-ctl Users`, `Secret`, `Allow`, `Deny` and `Auth`. No secret may reach a note or an error."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Literal, cast

from msgspec import Struct

from raftkv.cli.ctl import local_admin
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import DATABASE, Argument, Call, Command, Flag, parse_choice
from raftkv.cli.interpreter.databases import check_in_database_0, database_prefix
from raftkv.cli.output.forms import Forms, as_typed, json_bytes, table
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, DoneSoFar, Outcome, Result, count
from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.users import Grant, UserChange, commit_secret, standing
from raftkv.protocol.credentials import SECRET_PREFIX
from raftkv.protocol.errors import BadRequest, OutcomeUnknown
from raftkv.protocol.users import (
    ADMIN,
    BY_NAME,
    BY_PREFIX,
    CHANNEL,
    CLUSTER_WIDE,
    SCRIPT,
    Mode,
    bits_of,
    name_problem,
    names_of,
)
from raftkv.redis.execution.databases import PREFIXES

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

MAY_BE_COMMITTED = "the change may be committed but not applied by all replicas; run the command again"
MAY_BE_REMOVED = "the user may be removed; check with `Users`, and then run `Auth --wait`"
MAY_BE_DROPPED = "the old credential may be revoked but still work at some replicas; run the command again"
SECRET_IS_LOST = (
    "the user may have a new secret that was not printed; run `Secret NAME` again, without --keep-old; if your own "
    "login is refused now, use --cluster-key"
)
SECRET_IS_ADDED = (
    "the user may have a second secret that was not printed; check with `Users`; if so, don't use --drop-old, which "
    "would revoke the secret in use: only `Secret NAME` replaces both"
)
SECRET_IS_VALID = "the printed secret is committed; `Auth --wait` waits until all replicas have it"
NOT_ENFORCED = {
    Mode.OFF: "authentication is off, so permissions are not enforced until `Auth on`",
    Mode.TRIAL: "authentication is on trial, so permissions are audited but not enforced until `Auth on`",
}


MODES = ("off", "trial", "on")


KEEP_OLD = Flag(("--keep-old",), "keep the current credential valid too", variable=False)
DROP_OLD = Flag(("--drop-old",), "only revoke the older of the user's two credentials", variable=False)
CERTIFICATE = Flag(
    ("--certificate",),
    "instead of a secret, accept a client certificate with the common name NAME",
    variable=False,
)
ALL = Flag(("--all",), "remove the user, with its secrets and permissions", variable=False)
WAIT = Flag(("--wait",), "wait until all replicas have the current user table", variable=False)


class GrantRow(Struct, frozen=True):
    """Permissions on a prefix. If `database` is given, the prefix is within that database of the Redis port."""

    permissions: Sequence[str]
    prefix: bytes
    database: int | None = None


class UserRow(Struct, frozen=True):
    """One user: how many secrets it has, whether a client certificate logs it in, and its grants."""

    name: str
    secrets: int
    certificate: bool
    grants: Sequence[GrantRow]


class UserList(Outcome, frozen=True):
    """What Users returns: the authentication mode, the number of the user table, and the users."""

    mode: str
    table: int
    users: Sequence[UserRow]


async def users(session: Session, call: Call) -> Result:
    """Return all users, or one."""
    name = _name(call) if call.words else None
    found = await session.controllers(call.options).users()
    rows = [
        UserRow(user.name, user.secrets, user.certificate, [_row(grant) for grant in user.grants])
        for user in found.users
        if name in (None, user.name)
    ]
    if name is not None and not rows:
        raise LocalFailure(f"Users: there is no user '{name}'; `Secret NAME` creates one")
    return UserList(found.mode, found.table, rows)


async def secret(session: Session, call: Call) -> Result:
    """Give a user a new credential, or drop its older one."""
    name, client = _name(call), session.controllers(call.options)
    keep_old, drop_old, certificate = call.get(KEEP_OLD), call.get(DROP_OLD), call.get(CERTIFICATE)
    if drop_old and (keep_old or certificate):
        raise UsageError("Secret: --drop-old can't be combined with --keep-old or --certificate")
    if drop_old:
        with _advising(session, call, MAY_BE_DROPPED):
            change = await client.drop_old_secret(name)
        if not change.changed:
            _note(session, call, "nothing was changed: the user has only one credential")
        return _done(session, call, change, user=name)
    if certificate:
        _protect_local_admin(session, call, name)
        with _advising(session, call, MAY_BE_COMMITTED):
            return _done(session, call, await client.use_certificate(name, keep_old=keep_old), user=name)
    with _advising(session, call, SECRET_IS_ADDED if keep_old else SECRET_IS_LOST):
        committed = await commit_secret(client, name, keep_old=keep_old)
    change = committed.change
    if path := local_admin.secret_file(session.settings.controllers, name):
        try:
            local_admin.store(path, f"{change.secret}\n".encode())
            _note(session, call, f"saved the new secret in {path}; restart clients that have read the old one")
        except OSError as error:
            _note(session, call, f"can't update {path}: {error.strerror}; write the new secret into it yourself")

    async def wait() -> None:
        with _advising(session, call, SECRET_IS_VALID):
            await session.replace_secret(name, change.secret, by=client)
            _note_lagging(session, call, await committed.wait())

    return DoneSoFar({"user": name, "secret": change.secret, "table": change.table, "changed": True}, rest=wait)


async def allow(session: Session, call: Call) -> Result:
    """Grant permissions."""
    name, client = _name(call), session.controllers(call.options)
    bits, prefix = _grant(call)
    if prefix and (unlimited := bits & CLUSTER_WIDE & ~SCRIPT):  # a script reaches only the keys of other grants
        raise UsageError(f"Allow: a PREFIX or --db can't limit {_names(unlimited)}; grant that separately, without one")
    if problem := _prefix_problem(call):
        raise UsageError(f"Allow: {problem}")
    mode = await _mode(client)
    with _advising(session, call, MAY_BE_COMMITTED):
        change = await client.allow(name, names_of(bits), prefix, all=not prefix)
    if prefix and bits & CLUSTER_WIDE:
        _note(session, call, f"{_names(bits & CLUSTER_WIDE)} is granted cluster-wide; the prefix doesn't limit it")
    if not prefix and bits & BY_PREFIX:
        _note(session, call, f"without a prefix, {_names(bits & BY_PREFIX)} covers everything, in all databases")
    _note_mode(session, call, mode)
    return _done(session, call, change, user=name)


async def deny(session: Session, call: Call) -> Result:
    """Revoke permissions, or with --all remove the user."""
    name, client = _name(call), session.controllers(call.options)
    if call.get(ALL) and (len(call.words) > 1 or DATABASE in call.options):
        raise UsageError("Deny: --all removes the user, and takes no permissions, prefix or --db")
    if not call.get(ALL) and len(call.words) == 1:
        raise UsageError("Deny: specify the permissions to revoke, such as read,write, or --all to remove the user")
    bits, prefix = (ADMIN, b"") if call.get(ALL) else _grant(call)
    if bits & ADMIN:
        _protect_local_admin(session, call, name)
    mode = await _mode(client)
    if call.get(ALL):
        with _advising(session, call, MAY_BE_REMOVED):
            change = await client.remove_user(name)
    else:
        with _advising(session, call, MAY_BE_COMMITTED):
            change = await client.deny(name, names_of(bits), prefix, all=not prefix)
    if not change.changed:
        where = f" under {as_typed(prefix)}" if prefix else ""
        unchanged = f"nothing was changed: the user had no grant of {_names(bits)}{where}"
        if problem := _prefix_problem(call):
            raise LocalFailure(f"{call}: {unchanged}; {problem}")
        _note(session, call, f"{unchanged}; see `Users NAME`")
    elif prefix and bits & CLUSTER_WIDE:
        _note(session, call, f"{_names(bits & CLUSTER_WIDE)} is revoked cluster-wide; the prefix doesn't limit it")
    _note_mode(session, call, mode)
    return _done(session, call, change, user=name)


async def auth(session: Session, call: Call) -> Result:
    """Set the authentication mode, or return it."""
    client, waits = session.controllers(call.options), call.get(WAIT)
    if not call.words:
        mode = await _mode(client)
        fields = {"table": (await client.confirm_users()).table} if waits else {}
        return Done({"mode": mode.name.lower(), **fields})
    (argument,) = call.command.arguments
    try:
        wanted = parse_choice(call.words[0].decode("utf-8", "replace"), argument.choices)
    except ValueError as error:
        raise UsageError(f"Auth: {error}") from None
    with _advising(session, call, MAY_BE_COMMITTED):
        change = await client.set_auth(cast(Literal["off", "trial", "on"], wanted))
        if waits and change.lagging:
            await client.confirm_users()
            change = change._replace(lagging=())
    return _done(session, call, change, mode=wanted)


# ---- arguments


def _name(call: Call) -> str:
    """Return the user that the command names. The error doesn't quote the name, which may be a misplaced secret."""
    name = call.words[0].decode("utf-8", "surrogateescape")
    is_secret = re.match(f"{SECRET_PREFIX}[0-9a-f]{{16}}", name)
    problem = "NAME looks like a secret; specify the user's name" if is_secret else name_problem(name)
    if problem is not None:
        raise UsageError(f"{call.command.name}: {problem}")
    return name


def _grant(call: Call) -> tuple[int, bytes]:
    """Return the permissions that an Allow or Deny names, and the prefix as it is stored. Raises UsageError."""
    command, database = call.command.name, call.get(DATABASE)
    prefix = call.words[2] if len(call.words) > 2 else b""
    names = [name.strip() for name in call.words[1].decode("utf-8", "replace").split(",")]
    if any(SECRET_PREFIX.encode() in word and len(word) > 64 for word in call.words[1:]):
        raise UsageError(f"{command}: an argument looks like a secret; usage: {call.command.usage}")
    if not all(names):
        raise UsageError(f"{command}: separate the permissions by commas without spaces, such as read,write")
    try:
        bits = bits_of(names)
    except BadRequest as error:
        raise UsageError(f"{command}: {error.reason}") from None
    if database is None:
        return bits, prefix
    if bits & CHANNEL or not bits & BY_PREFIX:
        raise UsageError(f"{command}: --db applies only to read and write; channels belong to no database")
    check_in_database_0(call, prefix)
    start = database_prefix(call)
    return bits, start + prefix.removeprefix(start)


def _row(grant: Grant) -> GrantRow:
    for database, start in enumerate(PREFIXES):
        if start and grant.prefix.startswith(start) and "channel" not in grant.permissions:
            return GrantRow(grant.permissions, grant.prefix.removeprefix(start), database)
    return GrantRow(grant.permissions, grant.prefix)


def _protect_local_admin(session: Session, call: Call, name: str) -> None:
    if path := local_admin.secret_file(session.settings.controllers, name):
        raise LocalFailure(
            f"{call}: `raftkv local` and its clients log in as this admin with {path}, and would be locked out; "
            f"`Secret {name}` replaces the secret and updates that file"
        )


# ---- the change, and notes on it


async def _mode(client: Controllers) -> Mode:
    return Mode((await standing(client)).auth.mode)


@contextmanager
def _advising(session: Session, call: Call, advice: str) -> Iterator[None]:
    """End the message with `advice` if the block is interrupted by Ctrl-C, or its outcome is unknown."""
    try:
        with session.on_interrupt(advice):
            yield
    except OutcomeUnknown as error:
        raise LocalFailure(f"{call}: outcome unknown: {error.request}; {advice}", ExitCode.OUTCOME_UNKNOWN) from None


def _done(session: Session, call: Call, change: UserChange, **fields: str) -> Done:
    _note_lagging(session, call, change)
    return Done({**fields, "table": change.table, "changed": change.changed, "lagging": list(change.lagging)})


def _note_lagging(session: Session, call: Call, change: UserChange) -> None:
    if change.lagging:
        _note(session, call, f"not yet applied by {', '.join(change.lagging)}; `Auth --wait` waits for them")


def _prefix_problem(call: Call) -> str | None:
    """Return why the call's PREFIX is probably a mistake, unless it stands after `--`."""
    if len(call.words) < 3 or call.is_literal(2):
        return None
    prefix, literal = call.words[2], "put -- before it if that prefix is meant"
    if prefix.endswith(b"*"):
        return f"{as_typed(prefix)} is a literal prefix, not a pattern; omit the *, or {literal}"
    if prefix.decode("utf-8", "replace").lower() in BY_NAME:
        return f"{as_typed(prefix)} stands where the PREFIX belongs; separate permissions by commas, or {literal}"
    return None


def _note_mode(session: Session, call: Call, mode: Mode) -> None:
    if mode in NOT_ENFORCED:
        _note(session, call, NOT_ENFORCED[mode])


def _note(session: Session, call: Call, text: str) -> None:
    note(f"{session.settings.program}: {call}: {text}")


def _names(bits: int) -> str:
    return ",".join(names_of(bits))


# ---- output


def _rows(result: UserList) -> Iterator[tuple[str, str, str, str]]:
    """Yield a row for each grant. Names and prefixes are quoted as the shell of raftkv-ctl reads them."""
    for user in result.users:
        name = as_typed(user.name.encode())
        credentials = ",".join(["secret"] * user.secrets + ["certificate"] * user.certificate)
        if not user.grants:
            yield name, credentials, "-", "-"
        for grant in user.grants:
            database = "" if grant.database is None else f" --db {grant.database}"
            yield name, credentials, ",".join(grant.permissions), as_typed(grant.prefix) + database


def _user_table(result: UserList) -> list[str]:
    rows = [(*cells, '"" (cluster-wide)' if prefix == '""' else prefix) for *cells, prefix in _rows(result)]
    lines = [*table(["USER", "CREDENTIALS", "PERMISSIONS", "PREFIX"], rows), ""] if rows else []
    return [*lines, f"{count(len(result.users), 'user')}; authentication: {result.mode}"]


def _users_object(result: UserList) -> Mapping[str, Any]:
    users = [
        {
            "name": user.name,
            "secrets": user.secrets,
            "certificate": user.certificate,
            "grants": [
                {"permissions": list(grant.permissions), "prefix": json_bytes(grant.prefix), "db": grant.database}
                for grant in user.grants
            ],
        }
        for user in result.users
    ]
    return {"mode": result.mode, "table": result.table, "users": users}


def _field_or_ok(name: str, unless: str = "") -> Forms:
    """Return the formats that print only the field `name`; OK if the result lacks it, or has the field `unless`."""
    return Forms(
        plain=lambda done: ["OK" if unless in done.fields else done.fields.get(name, "OK")],
        json=lambda done: {"ok": True, **done.fields},
    )


# ---- the command table

_NAME = Argument("NAME", completes="users")
_PREFIX = Argument("PREFIX", required=False, if_empty="cover all keys; omit it if that is meant")
_TOPIC = "Users"
_REVOKES = (
    "A revocation closes the user's connections, and waits until every replica has applied it. Exit code 3 names the\n"
    "replicas that have not within --timeout; `Auth --wait` waits for them again."
)

USERS = Command(
    "Users",
    "list users and their permissions",
    users,
    (Argument("NAME", required=False, completes="users"),),
    details="Prints one row per prefix. Secrets can't be shown: the cluster stores only their hashes.",
    examples=("Users", "Users app -o json"),
    forms=Forms(plain=lambda result: map("\t".join, _rows(result)), json=_users_object, table=_user_table),
    topic=_TOPIC,
)

SECRET = Command(
    "Secret",
    "create a user, or replace its secret",
    secret,
    (_NAME,),
    (
        KEEP_OLD,
        DROP_OLD,
        CERTIFICATE,
    ),
    "Prints only the new secret, which can't be shown again. A new user has no permissions.\n"
    "To rotate a secret without downtime, use --keep-old, give the clients the new secret, then use --drop-old.\n"
    "Without --keep-old, the user's other credentials are revoked.\n" + _REVOKES,
    ("Secret app", "Secret app --keep-old", "Secret app --drop-old", "Secret web --certificate"),
    writes=True,
    forms=_field_or_ok("secret"),
    topic=_TOPIC,
)

ALLOW = Command(
    "Allow",
    "grant permissions to a user",
    allow,
    (_NAME, Argument("PERMISSION,…", completes="permissions"), _PREFIX),
    (DATABASE,),
    "By prefix: read, write (includes read), and channel (Pub/Sub).\n"
    "Cluster-wide: script (Lua), monitor (Status, Txns), backup (includes monitor), and admin (everything).\n"
    "PREFIX is literal, not a pattern. Without it, the grant covers all keys of all databases, or all channels.",
    ("Allow app read,write app:", "Allow cache write --db 3", "Allow ops admin"),
    writes=True,
    topic=_TOPIC,
)

DENY = Command(
    "Deny",
    "revoke permissions, or remove a user",
    deny,
    (_NAME, Argument("PERMISSION,…", required=False, completes="permissions"), _PREFIX),
    (DATABASE, ALL),
    "Revokes the grants on PREFIX and on all longer prefixes; without PREFIX, on all prefixes. It is refused if\n"
    "another grant would still give the permission, or if no admin would remain.\n" + _REVOKES,
    ("Deny app write app:", "Deny app script", "Deny app --all"),
    writes=True,
    topic=_TOPIC,
)

AUTH = Command(
    "Auth",
    "show or set the authentication mode",
    auth,
    (Argument("|".join(MODES), required=False, choices=MODES),),
    (WAIT,),
    "off: permissions are not checked.\n"
    "trial: a request that lacks a permission is written to the audit log, and executed.\n"
    "on: such a request is refused. All daemons must be running with the cluster key, a user must be an admin,\n"
    "and this command must be run as an admin or with the cluster key.",
    ("Auth", "Auth trial", "Auth on", "Auth --wait"),
    writes=True,
    forms=_field_or_ok("mode", unless="changed"),
    topic=_TOPIC,
)
