"""Reloads the TLS files and the cluster key, warns before the certificate expires, and fails readiness once it has.

Established connections outlive a certificate, so nothing else shows the fault until the next reconnect. This reads the
wall clock, as OpenSSL does; the simulator has no TLS.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING, Any

from raftkv.daemons.replica.readiness import Check
from raftkv.protocol.addresses import split_address
from raftkv.protocol.security import reloading
from raftkv.protocol.security.certificates import Expiry
from raftkv.protocol.security.reloading import Reloader

if TYPE_CHECKING:
    from raftkv.daemons.options import DaemonOptions
    from raftkv.protocol.tls import Tls

log = logging.getLogger(__name__)

CHECK_S = 3600.0
REPEAT_CHECKS = 24
"""The warning is repeated once a day, and every hour after the expiry."""
ADVICE = "renew it, and restart this daemon if it doesn't reload it"


def certificate_checks(expiry: Expiry | None) -> list[Check]:
    """Return the readiness check of the certificate; none without TLS."""
    if expiry is None:
        return []
    now_s = time.time()
    return [Check("certificate", f"{expiry.warning(now_s)}; {ADVICE}" if now_s > expiry.unix_s else None)]


def followed_files(options: DaemonOptions) -> list[Reloader[Any]]:
    return reloading.reloaders_of(options.server_ssl, options.cluster_key)


async def follow_files(name: str, options: DaemonOptions) -> None:
    """Reload the TLS files and the cluster key when they change, and log that, until cancelled."""
    reloaders = followed_files(options)
    if options.tls is not None:
        options.tls.reloader.current.host, _ = split_address(options.address)
    for each in reloaders:
        each.log = lambda level, text: log.log(level, "%s: %s", name, text)
    while True:
        await asyncio.sleep(reloading.CHECK_S)
        for each in reloaders:
            each.refresh()


async def warn_of_expiry(name: str, tls: Tls) -> None:
    """Log the warnings, until cancelled."""
    checks = 0
    while True:
        now_s, expiry = time.time(), tls.expiry
        warning = None if expiry is None else expiry.warning(now_s)
        if expiry is None and checks == 0:
            log.warning("%s: can't read the dates in --tls-cert and --tls-ca; expiry warnings are disabled", name)
        elif expiry is not None and now_s > expiry.unix_s:
            log.error("%s: %s; %s", name, warning, ADVICE)
        elif warning is not None and checks % REPEAT_CHECKS == 0:
            log.warning("%s: %s; %s", name, warning, ADVICE)
        checks = checks + 1 if expiry is None or warning is not None else 0
        await asyncio.sleep(CHECK_S)
