"""Evidence for a test that has failed with real daemons: did the machine, its disk or a daemon stall?"""

import os
import re
from contextlib import suppress
from pathlib import Path

SIGNS = re.compile(rb"^.*(?:stalled|slow disk|slow request|no handshake within).*$", re.MULTILINE)
LINES_MAX = 60


def evidence(folder, since_s):
    """Return the machine's load, and the signs of stalls in the logs under `folder` that changed after `since_s`."""
    lines = []
    for path in Path(folder).rglob("*.log"):
        with suppress(OSError):
            if path.stat().st_mtime >= since_s and not path.stem.isdigit():  # the engine's own are numbered
                lines += [line.decode(errors="replace") for line in SIGNS.findall(path.read_bytes()[-1_000_000:])]
    load = ["load average: {:.1f}, {:.1f}, {:.1f}".format(*os.getloadavg())]
    for path in Path("/proc/pressure").glob("*"):
        with suppress(OSError):
            load.append(f"{path.name} pressure: {path.read_text().splitlines()[0]}")
    return "\n".join(load + sorted(lines)[-LINES_MAX:])
