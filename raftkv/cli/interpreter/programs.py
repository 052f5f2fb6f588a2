"""The main function of `raftkv-kv` and `raftkv-ctl`: parses the arguments and returns an exit code.

It selects the mode (one-shot command, script or shell) and imports only what that mode needs. Every error is reported
as one line and an exit code, never as a traceback.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import dropwhile, pairwise
from typing import Any

from msgspec.structs import replace

from raftkv.cli import interrupts
from raftkv.cli.exit_codes import TRACEBACK_VARIABLE, ExitCode, UsageError, describe_bug
from raftkv.cli.interpreter.calls import with_values
from raftkv.cli.interpreter.command_table import (
    VALUE_FILE,
    AnyOption,
    Argument,
    Call,
    Command,
    CommandTable,
    Flag,
    InTransaction,
    Option,
    parse_count,
)
from raftkv.cli.interpreter.confirmation import after_preview, ask_once, can_ask, preview_of
from raftkv.cli.interpreter.index import load_commands
from raftkv.cli.interpreter.oneshot import LeaveShell, run_one
from raftkv.cli.interpreter.options import OUTPUT, TIMEOUT, OptionValues
from raftkv.cli.interpreter.parsing import Parsed, parse
from raftkv.cli.interpreter.session import TIMEOUT_S_DEFAULT, SdkConnector, Session, Settings
from raftkv.cli.interpreter.words import Word
from raftkv.cli.output.forms import TEXT, one_line_of
from raftkv.cli.output.printers import OutputClosed, Printer, note, settle_stdout, write_all
from raftkv.cli.output.results import Done, Result, Text
from raftkv.cli.settings import config_file
from raftkv.cli.settings.credentials import (
    CONTEXT_HELP,
    CREDENTIAL_OPTIONS,
    INSECURE_HELP,
    client_arguments,
    reads_stdin,
    select_access,
)
from raftkv.cli.settings.tls_files import TLS_OPTIONS
from raftkv.client.settings import (
    CONTEXT_VARIABLE,
    OUTPUTS,
    local_controllers,
    parse_controllers,
    parse_output,
    parse_seconds,
)

WINDOW_MAX = 10_000


_CONTROLLERS = Option(
    ("--controllers", "--ctrl-peers"),
    "controller addresses",
    parse_controllers,
    "HOST:PORT,…",
    "the cluster of `raftkv local up`",
    program_only=True,
)
_KEEP_GOING = Flag(
    ("--keep-going",),
    "in a script, continue after errors; exit with the first error's code",
    program_only=True,
)
_PIPELINE = Option(
    ("--pipeline",),
    "in a script, keep up to N single-key commands in flight; output stays in order",
    partial(parse_count, most=WINDOW_MAX),
    "N",
    "1",
    program_only=True,
)
_INSECURE = Flag(("--insecure",), INSECURE_HELP, program_only=True)
_VERSION = Flag(("--version",), "show the version", program_only=True, variable=False)
_HELP = Flag(("-h", "--help"), "show help on the program or the command", program_only=True, variable=False)
OPTIONS: tuple[AnyOption, ...] = (
    _CONTROLLERS,
    Option(("--context",), CONTEXT_HELP, str, "NAME", program_only=True),
    Option(
        ("-o", "--output"),
        "output format: plain, json or table",
        parse_output,
        "FORM",
        "table on a terminal, plain elsewhere",
        choices=OUTPUTS,
    ),
    Option(
        ("--timeout",),
        "how long a command may take",
        parse_seconds,
        "SECONDS",
        f"{TIMEOUT_S_DEFAULT:g}",
    ),
    _KEEP_GOING,
    _PIPELINE,
    *(Option((name,), text, str, "FILE", program_only=True) for name, text in TLS_OPTIONS.items()),
    *(Option((name,), text, str, metavar, program_only=True) for name, (metavar, text) in CREDENTIAL_OPTIONS.items()),
    _INSECURE,
    _VERSION,
    _HELP,
)

_ABOUT = {
    "raftkv-kv": (
        "Read and write keys in a RaftKV cluster.\n"
        "Runs COMMAND if one is given. Otherwise starts an interactive shell on a terminal, or runs\n"
        "commands from standard input, one per line, and stops at the first error or missing key."
    ),
    "raftkv-ctl": (
        "Manage the shard map and check the health of a RaftKV cluster.\n"
        "Runs COMMAND if one is given. Otherwise starts an interactive shell on a terminal, or runs\n"
        "commands from standard input, one per line, and stops at the first error."
    ),
}

_EXAMPLES = {
    "raftkv-kv": (
        "raftkv-kv put greeting 'hello, world'",
        "raftkv-kv get greeting",
        "raftkv-kv scan user: --limit 10 -o json",
        "raftkv-kv --controllers 10.0.0.1:7000,10.0.0.2:7000 --timeout 2 get greeting",
        "raftkv-kv --pipeline 64 < commands.txt",
        "raftkv-kv                               # an interactive shell",
    ),
    "raftkv-ctl": (
        "raftkv-ctl status",
        "raftkv-ctl nodes",
        "raftkv-ctl scale 4",
        "raftkv-ctl query -o json",
        "raftkv-ctl join 3:10.0.0.7:7100,10.0.0.8:7100,10.0.0.9:7100",
        "raftkv-ctl leave 3",
        "raftkv-ctl --controllers 10.0.0.1:7000,10.0.0.2:7000 --timeout 60 wait",
    ),
}


def command_table(program: str, mentioned: Collection[str] | None = None) -> CommandTable:
    """Return the command table of `raftkv-kv` or `raftkv-ctl`. It may lack the commands that aren't `mentioned`."""
    own = load_commands(program, mentioned)

    async def show_help(session: Session, call: Call) -> Result:
        from raftkv.cli.interpreter.help import help_text

        return Text(help_text(table, table.find(call.words[0]) if call.words else None))

    async def leave(session: Session, call: Call) -> Result:
        raise LeaveShell

    common = (
        Command(
            "Help",
            "list commands, or show help on COMMAND",
            show_help,
            (Argument("COMMAND", required=False, completes="commands"),),
            examples=("Help", "Help Put" if program == "raftkv-kv" else "Help Init"),
            forms=TEXT,
            in_transaction=InTransaction.BESIDE,
        ),
        Command(
            "Ping",
            "check that the controllers respond",
            _ping,
            details="Exit code 3 if they don't. `raftkv-ctl status` also checks the groups that store the data.",
            examples=("Ping", "Ping --timeout 1"),
            forms=one_line_of("PONG"),
            in_transaction=InTransaction.BESIDE,
        ),
        Command(
            "Version",
            "print the version of this program",
            _version,
            details="`raftkv-ctl upgrade --dry-run` shows the releases of the daemons.",
            examples=("Version",),
            forms=one_line_of("{program}, version {version}"),
            in_transaction=InTransaction.BESIDE,
        ),
        Command(
            "Exit",
            "exit the shell (same as Ctrl-D)",
            leave,
            examples=("Exit",),
            in_transaction=InTransaction.BESIDE,
            aliases=("quit", "\\q"),
        ),
    )
    table = CommandTable(
        program, _ABOUT[program], (*own, *common), OPTIONS, _EXAMPLES[program], partial(_commands_of_the_other, program)
    )
    return table


def table_for(program: str, words: Sequence[Word]) -> CommandTable:
    """Return a table in which these arguments mean the same as in the whole one, with few commands if possible.

    Hints for a mistake, and the check for an option that has taken another as its value, need all commands.
    """
    texts = [word.data.decode("utf-8", "replace") for word in words]
    table = command_table(program, {text.lower() for text in texts})
    with suppress(UsageError):
        parsed = parse(table, words, environment={})
        command = parsed.command
        if command is not None and command.name != "Help" and not parsed.options.get(_HELP):
            known = {name for option in (*table.options, *command.options) for name in option.names}
            if all(text.partition("=")[0] in known for text in texts if text[:2] == "--" and text[2:]):
                return table
    return command_table(program)


async def _ping(session: Session, call: Call) -> Result:
    await session.controllers(call.options).query()
    return Done()


async def _version(session: Session, call: Call) -> Result:
    from raftkv import __version__

    return Done({"program": session.settings.program, "version": __version__})


def _commands_of_the_other(program: str) -> Mapping[str, str]:
    """Return which program has a command, for each that `program` hasn't."""
    other = "raftkv-ctl" if program == "raftkv-kv" else "raftkv-kv"
    return dict.fromkeys(command_table(other).by_name, other)


def main(program: str, arguments: Sequence[str], sent_with: Mapping[str, Any] | None = None) -> int:
    """Run the program, and return its exit status. `sent_with` is the result of `quick.try_first`."""
    if sys.stdout is None:
        note(f"{program}: standard output is closed; redirect it to /dev/null to discard the output")
        return ExitCode.REFUSED
    try:
        return int(_resume(program, arguments, sent_with) if sent_with else _run(program, arguments, os.environ))
    except UsageError as error:
        note(f"{program}: {error}")
        return ExitCode.USAGE
    except (KeyboardInterrupt, asyncio.CancelledError):
        return ExitCode.INTERRUPTED
    except (OutputClosed, BrokenPipeError):
        return ExitCode.REFUSED
    except OSError as error:
        where = f"{error.filename}: " if error.filename else ""
        note(f"{program}: {where}{error.strerror or error}")
        return ExitCode.REFUSED
    except Exception as error:
        if os.environ.get(TRACEBACK_VARIABLE):
            raise
        note(f"{program}: {describe_bug(error)}")
        return ExitCode.REFUSED
    finally:
        settle_stdout()


def _resume(program: str, arguments: Sequence[str], sent_with: Mapping[str, Any]) -> int:
    """Finish a command whose first attempt was sent. Read no file again: an error there would hide the outcome."""
    words = [Word(os.fsencode(argument)) for argument in arguments]
    call = parse(table_for(program, words), words, environment={}).call()
    settings = Settings(
        program,
        sent_with["controllers"],
        sent_with["timeout"],
        sent_with["output"],
        selection=_selection(call.options.by_key),
    )
    user, secret = sent_with["login"] or (None, b"")
    access = {name: sent_with[name] for name in ("ssl", "insecure", "withheld")}
    session = Session(settings, SdkConnector(**access, user=user, password=secret.decode() or None))
    return interrupts.run(run_one(session, Printer(settings.output, sys.stdout.buffer), call), session.interrupt)


def _selection(given: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the options on the command line that select the cluster and the user. None of them is a secret."""
    words: list[str] = []
    for name in ("--controllers", "--context", *TLS_OPTIONS, *CREDENTIAL_OPTIONS):
        if (value := given.get(name[2:].replace("-", "_"))) is not None:
            words += [name, value if isinstance(value, str) else ",".join(value)]
    return (*words, "--insecure") if given.get(_INSECURE.key) else tuple(words)


def _check_help(command: Command, arguments: Sequence[str]) -> None:
    """Raise UsageError if -h was probably meant as redis-cli's host, or as data. Help would look like success."""
    names = (command.name.lower(), *command.aliases)
    rest = list(dropwhile(lambda each: each.lower() not in names, arguments))
    has_host = any(one == "-h" and after[:1] != "-" for one, after in pairwise(rest))
    if has_host and (command.writes or command.pipelines):
        raise UsageError("-h shows help and takes no host; specify the cluster with --controllers HOST:PORT")
    if "-h" in rest and command.writes and (command.pipelines or command.is_destructive):
        raise UsageError(f"-h is an option, so put -- before it if it is a key or value; or run `help {names[0]}`")


def _run(program: str, arguments: Sequence[str], environment: Mapping[str, str]) -> int:
    words = [Word(os.fsencode(argument)) for argument in arguments]
    table = table_for(program, words)
    parsed = parse(table, words, environment={})
    if parsed.options.get(_HELP):
        if parsed.command is not None and parsed.words:
            _check_help(parsed.command, arguments)
        from raftkv.cli.interpreter.help import help_text

        write_all(sys.stdout.buffer, help_text(table, parsed.command).encode() + b"\n")
        sys.stdout.buffer.flush()
        return ExitCode.DONE
    if parsed.options.get(_VERSION):
        from raftkv import __version__

        sys.stdout.buffer.write(f"{program}, version {__version__}\n".encode())
        sys.stdout.buffer.flush()
        return ExitCode.DONE
    given = parsed.options.by_key
    needs_cluster = parsed.command is None or parsed.command.name not in ("Help", "Version")
    context = config_file.selected_context(given, environment) if needs_cluster else ""
    config = config_file.load(environment)
    if context:  # or a command under `Lock` would write to another cluster than that of its lock
        os.environ[CONTEXT_VARIABLE] = context
    environment, file = config_file.in_context(config, context, environment)
    parsed = parse(table, words, environment=environment)
    explicit_timeout_s, explicit_insecure = parsed.options.get(TIMEOUT), parsed.options.by_key.get(_INSECURE.key)
    parsed = replace(parsed, options=OptionValues(file) | parsed.options)
    controllers = parsed.options.get(_CONTROLLERS) or local_controllers()
    access = select_access(controllers, given, environment, file)
    call = None if parsed.command is None else parsed.call()
    if reads_stdin(access) and (call is None or b"-" in call.words or call.get(VALUE_FILE) in ("-", b"-")):
        raise UsageError(
            "standard input can't supply both the input and a secret or TLS file; use a file or `<(COMMAND)`"
        )
    connector = SdkConnector(withheld=access.withheld, **client_arguments(access, context) if needs_cluster else {})
    cert, _, ca = access.tls
    settings = Settings(
        program,
        controllers,
        parsed.options.get(TIMEOUT, TIMEOUT_S_DEFAULT),
        parsed.options.get(OUTPUT) or ("table" if sys.stdout.isatty() else "plain"),
        cert,
        ca,
        "" if _CONTROLLERS.key in given else context,
        file.get("protected", False),
        explicit_timeout_s,
        _selection(given),
        access.insecure,
        explicit_insecure,
    )
    session = Session(settings, connector, config)
    out = sys.stdout.buffer
    if call is not None:
        if os.isatty(2):
            from raftkv.cli.tools.local.stopped import check_one_shot

            session.check_cluster = partial(check_one_shot, program)
        preview = preview_of(call)
        if preview is not None:
            code = interrupts.run(run_one(session, Printer(settings.output, out), preview), session.interrupt)
            if code is not ExitCode.DONE:
                return code
            if can_ask():  # a script needs --yes whatever the data is
                call = after_preview(call, preview)
        if not ask_once(call, settings.cluster_to_confirm):
            note(f"{program}: {call}: not confirmed; nothing was changed")
            return ExitCode.REFUSED
        interrupts.raise_once()
        try:
            call = with_values(call, on_a_line=False)
        except KeyboardInterrupt:
            note(f"{program}: {call}: interrupted; nothing was changed")
            return ExitCode.INTERRUPTED
        one = run_one(session, Printer(settings.output, out), call)
        return interrupts.run(one, session.interrupt)
    if sys.stdin is not None and sys.stdin.isatty():
        from raftkv.cli.shell.repl import run_repl

        return asyncio.run(run_repl(session, Printer(settings.output, out, nil=True), table, environment))
    return _script(session, Printer(settings.output, out), table, parsed, environment)


def _script(
    session: Session, printer: Printer, table: CommandTable, parsed: Parsed, environment: Mapping[str, str]
) -> int:
    from raftkv.cli.interpreter.script import Script

    if sys.stdin is None:
        return ExitCode.DONE  # standard input is closed: a script without lines
    script = Script(
        session,
        printer,
        table,
        environment=environment,
        keep_going=parsed.options.get(_KEEP_GOING),
        window=parsed.options.get(_PIPELINE, 1),
    )
    return interrupts.run(script.run(sys.stdin.fileno()), session.interrupt)
