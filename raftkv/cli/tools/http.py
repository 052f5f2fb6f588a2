"""The command `raftkv http`. It selects the cluster as the clients do, but takes none of their credentials."""

from __future__ import annotations

import gc
import logging
import os
import re
from importlib.util import find_spec
from typing import Any

import click

from raftkv.cli.exit_codes import LocalFailure, UsageError
from raftkv.cli.settings.credentials import click_selection, select_access
from raftkv.cli.settings.tls_files import client_ssl
from raftkv.cli.tools.daemons import CONTROLLERS_HELP, AddressesType, Seconds, log_options, option, tls_options
from raftkv.client.settings import TIMEOUT_S_DEFAULT, TLS_KEYS
from raftkv.daemons.process import logs
from raftkv.http.limits import IDLE_S_DEFAULT
from raftkv.protocol.addresses import split_address
from raftkv.protocol.tls import BadTls

PACKAGES = ("starlette", "uvicorn", "httptools")
_KEYS = (*TLS_KEYS, "insecure")
_VARIABLES = [f"RAFTKV_{key.upper()}" for key in _KEYS]

_HELP = """Serve the HTTP API of a cluster, until SIGTERM or Ctrl-C.

\b
  raftkv http &
  curl -X PUT -d hello http://127.0.0.1:7080/v1/kv/greeting
  curl http://127.0.0.1:7080/v1/kv/greeting

The gateway keeps no state, so you can run any number of them. It has no credentials: each request runs as the user of
its Basic authentication. The --tls-* options are for the connections to the cluster, and the --https-* options for
those from callers. Beyond loopback, it needs HTTPS and a cluster with authentication.

This command needs `raftkv[http]`; see `raftkv manual http`.
"""


@click.command(help=_HELP, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120})
@option(
    "--listen", variable="RAFTKV_HTTP_LISTEN", metavar="HOST:PORT", default="127.0.0.1:7080", help="Address to serve."
)
@option(
    "--allow-host",
    "hosts",
    variable="RAFTKV_HTTP_ALLOW_HOST",
    metavar="NAME,…",
    multiple=True,
    help="Host names that callers use, besides IP addresses, localhost and the name in --listen.",
)
@option("--https-cert", metavar="FILE", help="Certificate for callers (PEM); enables HTTPS.")
@option("--https-key", metavar="FILE", help="Private key of that certificate (PEM).")
@option("--controllers", type=AddressesType(), help=CONTROLLERS_HELP)
@option("--context", metavar="NAME", help="Use the cluster of the table [contexts.NAME] in the settings file.")
@option("--timeout", "timeout_s", type=Seconds(), default=str(TIMEOUT_S_DEFAULT), help="Timeout of each request.")
@option(
    "--idle-timeout",
    "idle_s_max",
    variable="RAFTKV_HTTP_IDLE_TIMEOUT",
    type=Seconds(),
    default=f"{IDLE_S_DEFAULT}s",
    help="Close connections that are idle for this long. Keep it above the idle timeout of your load balancer.",
)
@tls_options
@option("--insecure", is_flag=True, help="Beyond loopback, allow plain HTTP, an open cluster, and secrets without TLS.")
@option("--access-log", is_flag=True, help="Log each request's address, URL and status. URLs contain keys.")
@log_options
def http(**options: Any) -> None:
    if missing := [name for name in PACKAGES if find_spec(name) is None]:
        advice = "install `raftkv[http]` (see `raftkv manual install`)"
        raise LocalFailure(f"`http` needs {', '.join(missing)}, which this installation lacks; {advice}")
    import uvloop

    from raftkv.http.cluster import Cluster
    from raftkv.http.server import Unsafe, serve
    from raftkv.protocol.security.https import Https

    try:
        host, port = split_address(options["listen"])
    except ValueError as error:
        raise UsageError(f"--listen: {error}") from None
    hosts = " ".join(options["hosts"]).replace(",", " ").split()
    if bad := [name for name in hosts if not re.fullmatch(r"[\w.-]+", name, re.ASCII)]:
        raise UsageError(
            f"--allow-host: {bad[0]!r} is not a host name; omit the scheme and the port, and list each name"
        )
    cert, key = options["https_cert"], options["https_key"]
    if (cert is None) != (key is None):
        raise UsageError("--https-cert and --https-key must be given together")
    try:
        https = None if cert is None else Https(cert, key, [name.strip(".") for name in (host, *hosts)])
    except BadTls as error:
        raise UsageError(str(error)) from None

    selection = click_selection()
    variables = {name: text for name, text in selection.environment.items() if name in _VARIABLES}
    file = {name: value for name, value in selection.file.items() if name in (*_KEYS, "controllers")}
    access = select_access(selection.controllers, selection.given, variables, file)
    tls, has_certificate = client_ssl(*access.tls), bool(access.tls[0])
    timeout_s = selection.settings["timeout_s"]
    cluster = Cluster(selection.controllers, timeout_s, tls, has_certificate, bool(access.insecure))

    logs.configure_logging(options["log_level"], options["log_format"], {"role": "http"})
    logging.getLogger("uvicorn.access").propagate = options["access_log"]
    if access.withheld:
        logging.warning("%s", access.withheld)
    gc.freeze()  # or each full collection would examine all modules
    try:
        uvloop.run(serve(cluster, host, port, hosts, https, options["idle_s_max"]))
    except Unsafe as error:
        raise UsageError(str(error)) from None
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or error
        raise LocalFailure(f"can't listen on {options['listen']}: {reason}; choose another --listen") from None
    finally:
        logs.flush()
