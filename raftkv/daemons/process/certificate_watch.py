"""Reloads the TLS files and the cluster key, and fails readiness once the certificate has expired."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any

from raftkv.daemons.replica.readiness import Check
from raftkv.protocol.addresses import split_address
from raftkv.protocol.security import reloading
from raftkv.protocol.security.certificates import Expiry
from raftkv.protocol.security.expiry_watch import expiry_problem
from raftkv.protocol.security.reloading import Reloader

if TYPE_CHECKING:
    from raftkv.daemons.options import DaemonOptions

log = logging.getLogger("raftkv.daemons.certificate_watch")


def certificate_checks(expiry: Expiry | None) -> list[Check]:
    """Return the readiness check of the certificate; none without TLS."""
    return [] if expiry is None else [Check("certificate", expiry_problem(expiry))]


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
