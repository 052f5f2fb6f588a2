"""The fast path of `raftkv-kv get`, `put`, `append`, `delete` and `incr`, for shell loops.

Importing the command table and asyncio takes thirty times as long as a request. This module makes the first attempt
without them (`client/rpc/direct.py`) and prints the result if it succeeds. Other options, errors, retries and Ctrl-C
fall back to `programs.main`, which parses the arguments again and resumes the attempt. This module therefore never
reports cluster or usage errors. It must import nothing slow; tests check that, and compare the output of both paths.
"""

from __future__ import annotations

import os
import sys
from time import monotonic

from raftkv.cli import interrupts
from raftkv.client import settings as known
from raftkv.client.access import Access, is_rereadable
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

TYPE_CHECKING = False
if TYPE_CHECKING:
    import ssl
    from collections.abc import Sequence
    from typing import Any

    from raftkv.client.rpc.direct import FirstAttempt, Link

COMMANDS: dict[str, tuple[int, int, type, str]] = {
    "get": (0, 1, bytes, ""),
    "put": (1, 2, int, "version"),
    "append": (2, 2, int, "version"),
    "delete": (3, 1, bool, "existed"),
    "incr": (11, 1, int, "value"),
}
"""The number of each command in the log, its number of arguments, its result's type, and the result's name in JSON."""
ALIASES = {"set": "put", "del": "delete"}
OPTIONS = {
    **{f"--{key.replace('_', '-')}": key for key in known.CLIENT_KEYS},
    "-o": "output",
    "--ctrl-peers": "controllers",
}
OTHER_VARIABLES = ("RAFTKV_KEEP_GOING", "RAFTKV_PIPELINE")
"""They don't affect a one-shot command, but a bad value is an error."""
READ_RULES = 15
CONFIG_MAP, CONFIG_TIME = 0, 1
VALUE, VERSION = 0, 1
RETURNED = 1
"""Field positions in the replies to a CONFIG, a get and a write (`protocol/messages.py`)."""
TIMEOUT_S_MIN = 1.0
"""With a shorter timeout, a failed first attempt would leave too little of it."""
RULES_TIMEOUT_S = 1.0
REFUSED, NOT_FOUND, OUTCOME_UNKNOWN = 1, 4, 6


def try_first(arguments: Sequence[str]) -> dict[str, Any] | None:
    """Run the command and exit, if it is simple and succeeds at once. Else leave the attempt to the SDK.

    If a request was sent, return its settings. A retry must use them, because their files may have changed since.
    """
    try:
        name, key, args, settings = _parse(arguments)
    except Exception:  # the general path reports it
        return None
    from raftkv.client.rpc.direct import FirstAttempt

    first, started = FirstAttempt(name, key), monotonic()
    deferral = interrupts.Deferral()
    try:
        try:
            body = _attempt(first, args, settings, deferral)
        finally:
            deferral.raises = False
    except (KeyboardInterrupt, Exception):  # a malformed reply may raise anything
        body = None
    if body is not None and not deferral.is_pending:
        if name == "get":
            interrupts.end_at_once()  # printing a large value may block
        output = _output(name, key, body, settings["output"])
        if output is not None:
            deferral.is_printing = True
            status = NOT_FOUND if _result_in(name, body) is None else 0
            _print_and_exit(output, status, is_write=name != "get")
            deferral.is_printing = False
    first.spent_s = min(monotonic() - started, settings["timeout"] / 2)
    from raftkv.client.rpc.calls import resume

    resume(first)
    if settings["ssl"] is not None:
        from raftkv.protocol.security.bare_tls import complete

        complete(settings["ssl"])
    return settings if first.address else None


def _parse(arguments: Sequence[str]) -> tuple[str, bytes, list[Any], dict[str, Any]]:
    """Return the command's name, its key, its further fields in the log, and the settings.

    Raise ValueError unless `parsing.parse` is certain to understand the arguments in the same way.
    """
    words: list[str] = []
    given: dict[str, Any] = {}
    rest = iter(arguments)
    literal: list[str] = []
    for argument in rest:
        option, equals, text = argument.partition("=")
        if argument == "--insecure":
            given["insecure"] = True
        elif option in OPTIONS:
            given[OPTIONS[option]] = known.CLIENT_KEYS[OPTIONS[option]](text if equals else next(rest, ""))
        elif option == "--context":
            given["context"] = text if equals else next(rest)
        elif argument == "--":
            literal = list(rest)
        elif argument[:1] == "-" and not argument[1:2].isdigit():
            raise ValueError("another option, or standard input")
        elif argument.startswith("\\xffredis-db") or (argument[:1] == "@" and len(words) > 1):
            raise ValueError("a slip")
        else:
            words.append(argument)
    name = words.pop(0).lower() if words and all(word.isascii() or word[:1] != "-" for word in words) else ""
    name, words = ALIASES.get(name, name), words + literal
    args: list[Any] = []
    if name == "incr":
        step = words.pop() if len(words) == 2 else "1"
        if not (step.isascii() and step.removeprefix("-").isdigit() and len(step) <= 18):
            raise ValueError("no small integer")
        args = [int(step)]
    if name not in COMMANDS or any(map(os.environ.get, OTHER_VARIABLES)):
        raise ValueError("another command")
    _, argument_count, _, _ = COMMANDS[name]
    if len(words) != argument_count:
        raise ValueError("wrong number of arguments")
    key, *values = map(os.fsencode, words)
    if len(key) > KEY_BYTES_MAX or any(len(value) > VALUE_BYTES_MAX for value in values):
        raise ValueError("too large")
    _decline_pipe(known.path_of(os.environ))
    variables, file = known.client_settings(os.environ, given)
    settings = {"timeout": known.TIMEOUT_S_DEFAULT, **file, **variables, **given}
    settings["controllers"] = settings.get("controllers") or known.local_controllers()
    if not settings["controllers"] or settings["timeout"] < TIMEOUT_S_MIN or sys.stdout is None:
        raise ValueError("no cluster, no time, or no output")
    settings.setdefault("output", "table" if sys.stdout.isatty() else "plain")
    access = Access(settings["controllers"], [given], [variables, file])
    settings["insecure"], settings["withheld"] = access.insecure, access.withheld
    settings["ssl"], settings["login"] = _tls(*access.tls), _login(access)
    return name, key, [*args, *values, None] if name == "put" else [*args, *values], settings


def _decline_pipe(path: str | None) -> None:
    if path and path != os.devnull and os.path.exists(path) and not is_rereadable(path):  # noqa: PTH110
        raise ValueError("a pipe, which the general path could not read again")


def _login(access: Access) -> tuple[str, bytes] | None:
    if access.cluster_key or access.lacks_password:
        raise ValueError("a proof of the cluster key, or a prompt")
    if access.user is None:
        return None
    _decline_pipe(access.password_file)
    access.read_password()
    return access.user, (access.password or "").strip().encode()


def _tls(cert: str | None, key: str | None, ca: str | None) -> ssl.SSLContext | None:
    if not (cert or key or ca):
        return None
    if not ca:
        raise ValueError("no CA")
    for path in (cert, key, ca):
        _decline_pipe(path)
    from raftkv.protocol.security.bare_tls import bare_client_context

    return bare_client_context(cert, key, ca)


def _attempt(
    first: FirstAttempt, args: list[Any], settings: dict[str, Any], deferral: interrupts.Deferral
) -> list[Any] | None:
    """Fetch the shard map, and send the request to the shard's owner. Return `FirstAttempt.success`."""
    from msgpack import unpackb

    from raftkv.client.rpc import direct
    from raftkv.client.rpc.hedging import Hedged
    from raftkv.machines.slots import shard_of

    deferral.install(raises=True)  # after the imports: importlib may print a KeyboardInterrupt, and swallow it

    def dials(addresses: Sequence[str], role: str, gid: int, cluster_id: bytes, read: bytes = b"") -> Hedged:
        options = settings["ssl"], settings["timeout"], settings["login"]
        start = os.getpid() % len(addresses)
        rotated = [*addresses[start:], *addresses[:start]]
        return Hedged(
            rotated,
            lambda address: direct.Link(address, role, gid, cluster_id, *options, read, settings["insecure"]),
            uses_tls=settings["ssl"] is not None,
        )

    request = direct.pack((direct.KIND_REQUEST, 0, direct.CONFIG, -1, -1, 0))
    controller = dials(settings["controllers"], "controller", 0, b"", request).answering()
    if controller is None:
        return None
    code, config = direct.answer_in(controller.reply)
    if code != 0:
        return None
    config_num, owners, groups, *_ = unpackb(config[CONFIG_MAP])
    first.shard = shard_of(first.key, len(owners))
    first.gid = owners[first.shard]
    group = dict(groups)[first.gid], "shardkv", first.gid, controller.cluster_id
    if first.name == "get":
        flags = 0 if settings["ssl"] is None else direct.FOLLOWER_OK  # a redirect would cost another TLS handshake
        if link := dials(*group, first.request(config_num, flags)).answering():
            first.address, first.reply = link.address, link.reply
        return first.success()
    op, _, _, _ = COMMANDS[first.name]
    first.command = [op, first.shard, os.urandom(16), 1, 1, config[CONFIG_TIME], first.key, *args]  # a new session
    timeout_s = direct.attempt_timeout_s(settings["timeout"], True)
    replicas = dials(*group)  # only the handshakes are hedged: a write goes to one replica at a time
    link = replicas.first()
    if link and not first.send(link, config_num, timeout_s):
        leader = direct.leader_in(first.reply or b"")
        if leader and (link := replicas.link_to(leader)):
            first.send(link, config_num, timeout_s)
    body = first.success()
    has_deleted = body and first.name == "delete" and body[RETURNED]
    if link and has_deleted and sys.stdout.isatty() and os.isatty(2) and _is_retained(link, first, config_num):
        return None  # the general path shows how to undo the deletion
    return body


def _is_retained(link: Link, first: FirstAttempt, config_num: int) -> bool:
    from raftkv.client.rpc import direct

    request = direct.KIND_REQUEST, 0, direct.READ, config_num, 0, READ_RULES, first.shard, first.key, [first.shard]
    try:
        code, shards = direct.answer_in(link.exchange(direct.pack(request), RULES_TIMEOUT_S))
    except OSError:
        return False
    return code == 0 and any(first.key.startswith(prefix) for _, rules in shards for prefix, *_ in rules)


def _result_in(name: str, body: list[Any]) -> Any:
    """Return the value in the reply to a get, or what a write returned."""
    return body[VALUE if name == "get" else RETURNED]


def _output(name: str, key: bytes, body: list[Any], form: str) -> bytes | None:
    """Return what `forms` would print for this reply; None if it is unexpected, or needs formatting or a hint."""
    _, _, result_type, result_name = COMMANDS[name]
    result = _result_in(name, body)
    if type(result) is not result_type and (name, result) != ("get", None):
        return None
    if name == "get" and not isinstance(body[VERSION], int):
        return None
    if (result is None or result is False) and (b"\\x" in key or key.endswith(b"*")):
        return None  # see `kv/key_hints.py`
    if result is None and form != "json" and sys.stdout.isatty():
        return None  # `oneshot.py` says that the key is missing
    if name == "get" and sys.stdout.isatty() and not _is_printable(key + b" " + (result or b"")):
        return None  # the printer escapes it
    if name == "delete" and form == "table" and sys.stdout.isatty():
        return b"1 key deleted\n" if result else b"0 keys deleted\n"
    if name != "get" and form != "json":
        return b"%d\n" % result if name == "incr" else b"OK\n"
    if form != "json" and (form == "plain" or result is None):
        return b"" if result is None else bytes(result + b"\n")
    try:
        if form == "table":
            may_be_json = result.lstrip()[:1] in (b"{", b"[") and sys.stdout.isatty()
            return bytes(result + b"\n") if result.decode().isprintable() and not may_be_json else None
        fields = {"ok": True, result_name: result}
        if name == "get":
            found = {} if result is None else {"value": result.decode(), "version": body[VERSION]}
            fields = {"key": key.decode(), "value": None, **found}
    except UnicodeDecodeError:
        return None
    import json

    return json.dumps(fields, ensure_ascii=False).encode() + b"\n"


def _is_printable(data: bytes) -> bool:
    return data.decode("utf-8", "surrogateescape").isprintable()


def _print_and_exit(output: bytes, status: int, *, is_write: bool) -> None:
    """Exit without the interpreter's cleanup. Return if nothing can be written, for the general path to say why."""
    written = 0
    try:
        while written < len(output):
            written += os.write(sys.stdout.fileno(), memoryview(output)[written:])
    except OSError as error:
        if not written:
            return
        if is_write or not isinstance(error, BrokenPipeError):
            from raftkv.cli.output.printers import note

            applied = "the command succeeded, but " if is_write else ""
            note(f"raftkv-kv: {applied}can't write to standard output: {error.strerror}")
        status = OUTCOME_UNKNOWN if is_write else REFUSED
    os._exit(status)
