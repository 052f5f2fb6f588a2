"""Warns before a listener's certificate expires, and tells its readiness check once it has.

Established connections outlive a certificate, so nothing else shows the fault until the next reconnect. This reads the
wall clock, as OpenSSL does; the simulator has no TLS.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Protocol

from raftkv.protocol.security.certificates import Expiry

log = logging.getLogger(__name__)

CHECK_S = 3600.0
REPEAT_CHECKS = 24
"""The warning is repeated once a day, and every hour after the expiry."""
ADVICE = "renew it, and restart this process if it doesn't reload it"


class Listener(Protocol):
    @property
    def expiry(self) -> Expiry | None:
        """When the certificate in use expires; None if the dates could not be read."""


def expiry_problem(expiry: Expiry | None) -> str | None:
    """Return why a listener with this certificate is not ready; None until it has expired."""
    now_s = time.time()
    return f"{expiry.warning(now_s)}; {ADVICE}" if expiry is not None and now_s > expiry.unix_s else None


async def warn_of_expiry(name: str, listener: Listener) -> None:
    """Log the warnings, until cancelled."""
    checks = 0
    while True:
        expiry = listener.expiry
        warning = None if expiry is None else expiry.warning(time.time())
        if expiry is None and checks == 0:
            log.warning("%s: can't read the dates of its certificate and CAs; expiry warnings are disabled", name)
        elif problem := expiry_problem(expiry):
            log.error("%s: %s", name, problem)
        elif warning is not None and checks % REPEAT_CHECKS == 0:
            log.warning("%s: %s; %s", name, warning, ADVICE)
        checks = checks + 1 if expiry is None or warning is not None else 0
        await asyncio.sleep(CHECK_S)
