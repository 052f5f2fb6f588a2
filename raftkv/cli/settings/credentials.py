"""The credential options of the client commands, and the password prompt. No option may take a secret."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.session import NO_CONTROLLERS, TIMEOUT_S_DEFAULT, SdkConnector, Session
from raftkv.cli.settings.config_file import by_parameter, in_context, selected_context
from raftkv.cli.settings.tls_files import client_tls
from raftkv.client.access import Access, is_rereadable, rotatable
from raftkv.client.settings import BadSettings, SettingsFile, access_variables, local_controllers

F = TypeVar("F", bound=Callable[..., Any])

CREDENTIAL_OPTIONS = {
    "--user": ("NAME", "user to log in as; the secret comes from --password-file, RAFTKV_PASSWORD or a prompt"),
    "--password-file": ("FILE", "file that contains the user's secret"),
    "--cluster-key": ("FILE", "authenticate with the daemons' cluster key instead of a user; grants all permissions"),
}
NO_PASSWORD = "the user has no password; set RAFTKV_PASSWORD, or specify --password-file or a client certificate"
NO_PASSWORD_IN_CONTEXT = "the user has no password; a context ignores RAFTKV_PASSWORD, so give it a password_file"
INSECURE_HELP = "allow secrets beyond loopback without TLS"
CONTEXT_HELP = "use the cluster and credentials of the table [contexts.NAME] in the settings file"


def credential_options(function: F) -> F:
    """Add --context, CREDENTIAL_OPTIONS and --insecure to a click command, which then calls `click_target`."""
    from raftkv.cli.tools.daemons import option

    function = option("--insecure", is_flag=True, help=INSECURE_HELP)(function)
    for name, (metavar, text) in reversed(CREDENTIAL_OPTIONS.items()):
        function = option(name, metavar=metavar, help=text)(function)
    return option("--context", metavar="NAME", help=CONTEXT_HELP)(function)


def select_access(
    controllers: Sequence[str], given: Mapping[str, Any], environment: Mapping[str, str], file: Mapping[str, Any]
) -> Access:
    """Return the TLS files and credentials from the command line, the environment and the settings file."""
    try:
        return Access(controllers, [given], [access_variables(environment), file])
    except BadSettings as error:
        raise UsageError(str(error)) from None


class Target(NamedTuple):
    """The cluster that a click command is to use. `arguments` are for an SDK client."""

    controllers: tuple[str, ...]
    timeout_s: float
    access: Access
    arguments: dict[str, Any]
    output: str


class Selection(NamedTuple):
    """The cluster of a click command. `settings` merges the options that were `given`, the variables and the file."""

    controllers: tuple[str, ...]
    context: str
    settings: Mapping[str, Any]
    given: Mapping[str, Any]
    environment: Mapping[str, str]
    file: Mapping[str, Any]


def click_target() -> Target:
    """Select the cluster and the credentials of the running click command. Raise UsageError."""
    controllers, context, settings, given, environment, file = click_selection()
    access = select_access(controllers, given, environment, file)
    arguments = client_arguments(access, context)
    return Target(controllers, settings["timeout_s"], access, arguments, settings.get("output", "plain"))


def click_selection() -> Selection:
    """Select the cluster of the running click command. Raise UsageError."""
    import click
    from click.core import ParameterSource

    command = click.get_current_context()
    given, variables = (
        {name: value for name, value in command.params.items() if command.get_parameter_source(name) is source}
        for source in (ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT)
    )
    context = selected_context(given, os.environ)
    config = command.obj or SettingsFile(None)
    environment, file = in_context(config, context, os.environ)
    if context:
        variables.pop("controllers", None)
    settings = {**command.params, **by_parameter(file), **variables, **given}
    controllers = settings["controllers"] or local_controllers()
    if not controllers:
        raise UsageError(NO_CONTROLLERS)
    return Selection(controllers, context, settings, given, environment, file)


def context_session(session: Session, name: str) -> Session:
    """Return a new session for a context of the settings file, which the caller must close. Raise UsageError.

    It has only the context's controllers, TLS files and credentials, never those of `session`. A missing password is
    prompted for. No server is contacted.
    """
    config = session.settings_file()
    if not name:
        raise UsageError(f"the context's name is empty; the settings file has {', '.join(config.contexts) or 'none'}")
    _, table = in_context(config, name, {})
    access = select_access(table["controllers"], {"insecure": session.settings.explicit_insecure}, {}, table)
    if not session.one_shot and reads_stdin(access):
        raise UsageError(f"context {name!r} reads a secret or TLS file from standard input, which has the commands")
    # The loop's handler of Ctrl-C can't run while the password prompt blocks the loop.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler) if access.lacks_password else None
    try:
        arguments = client_arguments(access, name)
    except KeyboardInterrupt:
        raise UsageError(f"context {name!r}: no password was entered") from None
    except UsageError as error:
        raise UsageError(f"context {name!r}: {error}") from None
    finally:
        if handler is not None:
            signal.signal(signal.SIGINT, handler)
    settings = replace(
        session.settings,
        controllers=table["controllers"],
        timeout_s=session.settings.explicit_timeout_s or table.get("timeout", TIMEOUT_S_DEFAULT),
        tls_cert=access.tls[0],
        tls_ca=access.tls[2],
        context=name,
        selection=("--context", name, *["--insecure"] * ("--insecure" in session.settings.selection)),
        insecure=access.insecure,
        is_protected=table.get("protected", False),
    )
    other = Session(settings, SdkConnector(**arguments), config)
    other.one_shot = session.one_shot
    return other


def client_arguments(access: Access, context: str = "") -> dict[str, Any]:
    """Read the files, prompt for a missing password, and return the arguments for an SDK client. Raise UsageError."""
    ssl, access.tls = client_tls(*access.tls)
    arguments = {"ssl": ssl, "insecure": access.insecure}
    if access.user is None and access.cluster_key is None:
        return arguments
    from raftkv.protocol.credentials import ClusterKey, Password
    from raftkv.protocol.errors import BadRequest

    try:
        if access.user is None:
            return {**arguments, "cluster_key": ClusterKey.load(access.cluster_key)}
        access.read_password()
        Password(access.user)  # a bad name is reported before the prompt
        password = rotatable(access.password, access.password_file)
        if access.lacks_password:
            password = _prompt(access.user, NO_PASSWORD_IN_CONTEXT if context else access.explained(NO_PASSWORD))
        Password(access.user, password or "")
    except (BadRequest, BadSettings) as error:
        raise UsageError(str(error)) from None
    return {**arguments, "user": access.user, "password": password}


def reads_stdin(access: Access) -> bool:
    """Whether a credential or a TLS file comes from standard input, which then has nothing left for the command."""
    tls = [path for path in access.tls if path and not is_rereadable(path)]  # `put ca - < ca.pem` is valid
    for path in filter(None, (access.password_file, access.cluster_key, *tls)):
        with suppress(OSError, ValueError):
            if not os.isatty(0) and os.path.samestat(os.stat(path), os.fstat(0)):  # noqa: PTH116
                return True
    return False


def _prompt(user: str, refusal: str) -> str:
    import getpass

    if sys.stderr is None or not sys.stderr.isatty():
        raise UsageError(refusal)
    try:
        if not os.isatty(0):  # without a terminal, getpass would read the command's input
            os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
        password = getpass.getpass(f"Password for {user}: ").strip()
    except (OSError, EOFError, UnicodeError):
        password = ""
    if not password:
        raise UsageError(refusal)
    return password
