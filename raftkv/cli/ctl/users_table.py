"""The command table entries and output formats of Users, Secret, Allow, Deny and Auth.

Their handlers load the SDK, so they are imported lazily from `users.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from raftkv.cli.interpreter.command_table import DATABASE, Argument, Call, Command, Flag, Handler
from raftkv.cli.output.forms import Forms, as_typed, json_bytes, table
from raftkv.cli.output.results import Result, UserList, count

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

MODES = ("off", "trial", "on")


def _handler(name: str) -> Handler:
    async def run(session: Session, call: Call) -> Result:
        from raftkv.cli.ctl import users

        handler: Handler = getattr(users, name)
        return await handler(session, call)

    return run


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


_NAME = Argument("NAME", completes="users")
_PREFIX = Argument("PREFIX", required=False, if_empty="cover all keys; omit it if that is meant")
_TOPIC = "Users"
_REVOKES = (
    "A revocation closes the user's connections, and waits until every replica has applied it. Exit code 3 names the\n"
    "replicas that have not within --timeout; `Auth --wait` waits for them again."
)

USER_COMMANDS = (
    Command(
        "Users",
        "list users and their permissions",
        _handler("users"),
        (Argument("NAME", required=False, completes="users"),),
        details="Prints one row per prefix. Secrets can't be shown: the cluster stores only their hashes.",
        examples=("Users", "Users app -o json"),
        forms=Forms(plain=lambda result: map("\t".join, _rows(result)), json=_users_object, table=_user_table),
        topic=_TOPIC,
    ),
    Command(
        "Secret",
        "create a user, or replace its secret",
        _handler("secret"),
        (_NAME,),
        (
            Flag(("--keep-old",), "keep the current credential valid too", variable=False),
            Flag(("--drop-old",), "only revoke the older of the user's two credentials", variable=False),
            Flag(
                ("--certificate",),
                "instead of a secret, accept a client certificate with the common name NAME",
                variable=False,
            ),
        ),
        "Prints only the new secret, which can't be shown again. A new user has no permissions.\n"
        "To rotate a secret without downtime, use --keep-old, give the clients the new secret, then use --drop-old.\n"
        "Without --keep-old, the user's other credentials are revoked.\n" + _REVOKES,
        ("Secret app", "Secret app --keep-old", "Secret app --drop-old", "Secret web --certificate"),
        writes=True,
        forms=_field_or_ok("secret"),
        topic=_TOPIC,
    ),
    Command(
        "Allow",
        "grant permissions to a user",
        _handler("allow"),
        (_NAME, Argument("PERMISSION,…", completes="permissions"), _PREFIX),
        (DATABASE,),
        "By prefix: read, write (includes read), and channel (Pub/Sub).\n"
        "Cluster-wide: script (Lua), monitor (Status, Txns), backup (includes monitor), and admin (everything).\n"
        "PREFIX is literal, not a pattern. Without it, the grant covers all keys of all databases, or all channels.",
        ("Allow app read,write app:", "Allow cache write --db 3", "Allow ops admin"),
        writes=True,
        topic=_TOPIC,
    ),
    Command(
        "Deny",
        "revoke permissions, or remove a user",
        _handler("deny"),
        (_NAME, Argument("PERMISSION,…", required=False, completes="permissions"), _PREFIX),
        (DATABASE, Flag(("--all",), "remove the user, with its secrets and permissions", variable=False)),
        "Revokes the grants on PREFIX and on all longer prefixes; without PREFIX, on all prefixes. It is refused if\n"
        "another grant would still give the permission, or if no admin would remain.\n" + _REVOKES,
        ("Deny app write app:", "Deny app script", "Deny app --all"),
        writes=True,
        topic=_TOPIC,
    ),
    Command(
        "Auth",
        "show or set the authentication mode",
        _handler("auth"),
        (Argument("|".join(MODES), required=False, choices=MODES),),
        (Flag(("--wait",), "wait until all replicas have the current user table", variable=False),),
        "off: permissions are not checked.\n"
        "trial: a request that lacks a permission is written to the audit log, and executed.\n"
        "on: such a request is refused. All daemons must be running with the cluster key, a user must be an admin,\n"
        "and this command must be run as an admin or with the cluster key.",
        ("Auth", "Auth trial", "Auth on", "Auth --wait"),
        writes=True,
        forms=_field_or_ok("mode", unless="changed"),
        topic=_TOPIC,
    ),
)
