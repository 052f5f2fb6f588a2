"""The entry points: `raftkv`, `raftkv-kv`, `raftkv-ctl`.

`raftkv` is a click group that imports its subcommands lazily. `raftkv-kv`, `raftkv-ctl`, `raftkv kv` and `raftkv ctl`
bypass click, because one-shot commands must start fast. Signal handlers are installed before any other import: imports
are slow, and a SIGINT during one would print a traceback.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False  # typing is an import too
if TYPE_CHECKING:
    from collections.abc import Sequence

    import click


def raftkv_kv() -> None:
    """The entry point of the program `raftkv-kv`."""
    _run("raftkv-kv", sys.argv[1:])


def raftkv_ctl() -> None:
    """The entry point of the program `raftkv-ctl`."""
    _run("raftkv-ctl", sys.argv[1:])


def raftkv() -> None:
    """The entry point of the program `raftkv`."""
    arguments = sys.argv[1:]
    if arguments[:1] == ["help"] or arguments[:2] == ["local", "help"]:
        names = [name for name in arguments if name not in ("help", "version") and not name.startswith("-")]
        arguments = [*names[:2], "--help"]
    if arguments[:1] == ["version"]:
        arguments[0] = "--version"
    elif arguments[:1] == ["ping"]:
        arguments.insert(0, "kv")
    if arguments[:1] in (["kv"], ["ctl"]):
        _run(f"raftkv-{arguments[0]}", arguments[1:])  # as fast as the short names: without click
    _run("raftkv", arguments)


def _run(program: str, arguments: Sequence[str]) -> None:
    """Run the program and exit with its status."""
    try:
        from raftkv.cli import interrupts

        if "RAFTKV_SUPERVISION" in os.environ:  # Ctrl-C is for the node, which would take an early end for a crash
            interrupts.ignore()
        interrupts.end_at_once()
    except KeyboardInterrupt:
        os._exit(130)
    interrupts.expect_to_be_stopped(is_daemon=program == "raftkv" and arguments[:1] in (*_DAEMONS, ["http"]))
    sent_with = None
    if program == "raftkv-kv":
        from raftkv.cli import quick

        sent_with = quick.try_first(arguments)  # ends the process if it succeeds
    import gc

    gc.set_threshold(_YOUNG_OBJECTS_MAX)
    try:
        if program == "raftkv":
            status = _run_click(arguments)
        else:
            from raftkv.cli.interpreter.programs import main

            status = main(program, arguments, sent_with)
        interrupts.ignore()
    except KeyboardInterrupt:  # after the command, which has reported its outcome
        os._exit(interrupts.INTERRUPTED)
    if "obstore" in sys.modules:  # its threads can abort an interpreter that shuts down; the output is flushed already
        os._exit(status)
    gc.freeze()  # the interpreter's shutdown would otherwise examine all modules' objects, several times
    sys.exit(status)


_YOUNG_OBJECTS_MAX = 50_000
"""With Python's default of 700, collections that find no garbage take a tenth of the time for imports."""
_DAEMONS = (["node"], ["controller"], ["shardkv"], ["coordinator"])
_NEED_SERVER_PACKAGES = (
    *_DAEMONS,
    ["demo"],
    ["salvage"],
    ["sim"],
    *(["local", each] for each in ("up", "add", "start")),
)
_COMMANDS = {  # name: module, its click command, summary; without a module, `raftkv()` has dealt with it before click
    "node": ("raftkv.cli.tools.node", "node", "Run all daemons of one machine, in a cluster that repairs itself."),
    "controller": ("raftkv.cli.tools.daemons", "controller", "Run one controller replica."),
    "shardkv": ("raftkv.cli.tools.daemons", "shardkv", "Run one replica of a group that serves shards."),
    "coordinator": ("raftkv.cli.tools.daemons", "coordinator", "Run one transaction coordinator replica."),
    "http": ("raftkv.cli.tools.http", "http", "Serve a cluster's HTTP API, for curl and any language."),
    "health": ("raftkv.cli.tools.daemon_health", "health", "Check the health of one daemon."),
    "local": ("raftkv.cli.tools.local.command", "local", "Start, stop and inspect a cluster on this machine."),
    "demo": (
        "raftkv.cli.tools.demo.command",
        "demo",
        "Watch a disposable cluster survive three failures and a mistake.",
    ),
    "secure": ("raftkv.cli.tools.secure.command", "secure", "Create a cluster's credentials: one file for each host."),
    "setup": (
        "raftkv.cli.tools.secure.setup",
        "setup",
        "Install a host's file from `raftkv secure`, and start its node.",
    ),
    "salvage": (
        "raftkv.cli.tools.salvage.command",
        "salvage",
        "Make a backup from data directories, without a quorum.",
    ),
    "bench": ("raftkv.cli.tools.bench", "bench", "Benchmark a running cluster; report throughput and latency."),
    "top": ("raftkv.cli.tools.top.screen", "top", "Monitor leaders, lag, rates, shards, transactions and events."),
    "manual": (
        "raftkv.cli.tools.manual.command",
        "manual",
        "Read or search the manual; print systemd units and alerts.",
    ),
    "completion": ("raftkv.cli.tools.completion", "completion", "Print a shell completion script."),
    "sim": ("raftkv.cli.tools.sim", "sim", "Run the real daemons in a deterministic simulation, once per seed."),
    "check": ("raftkv.cli.tools.check", "check", "Check a recorded client history for linearizability."),
    "ctl": ("", "", "Shard map and health: Join, Leave, Move, Query, Status (the same as raftkv-ctl)."),
    "kv": ("", "", "Keys and values: Put, Get, Append, Delete, Cas, Scan (the same as raftkv-kv)."),
}


_HELP = """A sharded, replicated, linearizable key-value store.

\b
  raftkv demo                             a guided tour on a disposable cluster
  raftkv local up                         start a cluster on this machine
  raftkv-kv put greeting hello            or raftkv kv put greeting hello
  raftkv-ctl status                       or raftkv ctl status
  raftkv top                              monitor the cluster
  raftkv bench --scenario put --clients 32
  raftkv manual tutorial                  or raftkv manual, for all pages
  raftkv help local up                    or raftkv local up --help
"""


def _root() -> click.Group:
    """Return the click command `raftkv`. It imports the module of a sub-command only when that is used."""
    import shlex
    from importlib import import_module

    import click

    from raftkv.cli.settings import config_file

    class LazyGroup(click.Group):
        """A group whose sub-commands live in modules that are not imported yet."""

        def list_commands(self, ctx: click.Context) -> list[str]:
            return list(_COMMANDS)

        def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
            if cmd_name not in _COMMANDS:
                return None
            module, name, help_line = _COMMANDS[cmd_name]
            if not module:
                return click.Command(cmd_name, help=help_line)
            command = getattr(import_module(module), name)
            assert isinstance(command, click.Command)
            return command

        def resolve_command(
            self, ctx: click.Context, args: list[str]
        ) -> tuple[str | None, click.Command | None, list[str]]:
            if args[0] not in _COMMANDS and (program := _program_with(args[0])):
                typed = shlex.join(["raftkv", program, *args])
                ctx.fail(f"{args[0]} is a command of raftkv-{program}: run `{typed}`")
            return super().resolve_command(ctx, args)

        def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
            with formatter.section("Commands"):
                formatter.write_dl([(name, row[2]) for name, row in _COMMANDS.items()])

    def read_config() -> None:
        context = click.get_current_context()
        if context.invoked_subcommand == "manual":
            return  # the user may need the manual to fix the file
        context.obj = config_file.load(os.environ)
        context.default_map = config_file.click_defaults(context.obj)

    root = LazyGroup(
        name="raftkv",
        callback=read_config,
        help=_HELP,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    return click.version_option(package_name="raftkv", prog_name="raftkv")(root)


def _program_with(name: str) -> str:
    """Return which program has a command of that name: kv or ctl. The text is empty if none has, or both."""
    from raftkv.cli.interpreter.programs import command_table

    found = [program for program in ("kv", "ctl") if name.lower() in command_table(f"raftkv-{program}").by_name]
    return found[0] if len(found) == 1 else ""


def _location_in_config(error: click.UsageError) -> str:
    """Return where in the configuration file a bad value stands: the file and the key.

    The text is empty if the value came from somewhere else.
    """
    from click import BadParameter
    from click.core import ParameterSource

    from raftkv.cli.settings import config_file

    if not isinstance(error, BadParameter) or error.ctx is None or error.param is None or error.param.name is None:
        return ""
    if error.ctx.get_parameter_source(error.param.name) is not ParameterSource.DEFAULT_MAP:
        return ""
    daemon = error.ctx.info_name in config_file.DAEMONS
    return config_file.where(error.ctx.find_root().obj, daemon, error.param.name)


def _require_server_packages(arguments: list[str]) -> None:
    """Raise LocalFailure if the command needs a package that isn't installed. Help needs none."""
    for command in _NEED_SERVER_PACKAGES:
        if arguments[: len(command)] == command and not {"-h", "--help"}.intersection(arguments):
            from raftkv.cli.exit_codes import ExitCode, LocalFailure
            from raftkv.cli.tools.server_packages import missing_packages

            if problem := missing_packages(f"`{' '.join(command)}`"):
                raise LocalFailure(problem, ExitCode.REFUSED_FOR_GOOD if command in _DAEMONS else ExitCode.REFUSED)


def _run_click(arguments: Sequence[str]) -> int:
    """Run a command of `raftkv` with click, and return the exit status. Every error becomes one line."""
    import click

    from raftkv.cli import interrupts
    from raftkv.cli.exit_codes import TRACEBACK_VARIABLE, ExitCode, LocalFailure, UsageError, describe_bug
    from raftkv.cli.output.printers import note, settle_stdout

    try:
        _require_server_packages(list(arguments))
        status = _root().main(args=list(arguments), prog_name="raftkv", standalone_mode=False)
        return status if isinstance(status, int) else 0
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.ctx.get_help() if error.ctx else "")
        return ExitCode.USAGE
    except click.UsageError as error:
        path = error.ctx.command_path if error.ctx else "raftkv"
        if location := _location_in_config(error):
            note(f"{path}: {location}: {error.message}")
            return ExitCode.USAGE
        note(f"{path}: {' '.join(error.format_message().split())} (see `{path} --help`)")
        return ExitCode.USAGE
    except UsageError as error:
        note(f"raftkv: {error}")
        return ExitCode.USAGE
    except click.ClickException as error:
        note(f"raftkv: {error.format_message()}")
        return ExitCode.REFUSED
    except (click.Abort, KeyboardInterrupt):
        note("raftkv: interrupted")
        return ExitCode.INTERRUPTED
    except LocalFailure as error:
        note(f"raftkv: {error}")
        return error.exit_code
    except BrokenPipeError:
        return ExitCode.REFUSED
    except OSError as error:
        note(f"raftkv: {error.filename or 'standard output'}: {error.strerror or error}")
        return ExitCode.REFUSED
    except Exception as error:
        if os.environ.get(TRACEBACK_VARIABLE):
            raise
        note(f"raftkv: {describe_bug(error)}")
        return ExitCode.REFUSED
    finally:
        interrupts.ignore()  # the exit status is decided
        if sys.stdout is not None:
            settle_stdout()
