"""Warns in the log before the daemon's TLS certificate expires, and fails readiness once it has.

Established connections outlive a certificate, so nothing else shows the fault until the next reconnect. This reads the
wall clock, as OpenSSL does; the simulator has no TLS.
"""

from __future__ import annotations

import asyncio
import logging
import time

from raftkv.daemons.replica.readiness import Check
from raftkv.protocol.certificates import Expiry

log = logging.getLogger(__name__)

CHECK_S = 3600.0
REPEAT_CHECKS = 24
"""The warning is repeated once a day, and every hour after the expiry."""
ADVICE = "renew it, and restart this daemon"


def certificate_checks(expiry: Expiry | None) -> list[Check]:
    """Return the readiness check of the certificate; none without TLS."""
    if expiry is None:
        return []
    now_s = time.time()
    return [Check("certificate", f"{expiry.warning(now_s)}; {ADVICE}" if now_s > expiry.unix_s else None)]


async def warn_of_expiry(name: str, expiry: Expiry) -> None:
    """Log the warnings, until cancelled."""
    checks = 0
    while True:
        now_s = time.time()
        if (warning := expiry.warning(now_s)) is not None:
            if now_s > expiry.unix_s:
                log.error("%s: %s; %s", name, warning, ADVICE)
            elif checks % REPEAT_CHECKS == 0:
                log.warning("%s: %s; %s", name, warning, ADVICE)
            checks += 1
        await asyncio.sleep(CHECK_S)
