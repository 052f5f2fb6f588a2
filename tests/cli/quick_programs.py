"""Program fragments that run the entry point of `raftkv-kv` and list what it imports."""

from __future__ import annotations

from tests.waiting import HANG_S

PATIENT = f"""
from raftkv.client.rpc import direct
direct.DIAL_TIMEOUT_S = direct.READ_ATTEMPT_S = direct.WRITE_ATTEMPT_S = {HANG_S}
"""
ENTRY_POINT = "from raftkv.cli.main import raftkv_kv\nraftkv_kv()\n"

ALLOWED = {
    *("__future__", "_signal", "_socket", "_thread", "binascii", "time"),
    *("raftkv", "raftkv.cli", "raftkv.cli.interrupts", "raftkv.cli.main", "raftkv.cli.quick"),
    *(
        "raftkv.client",
        "raftkv.client.rpc",
        "raftkv.client.rpc.direct",
        "raftkv.client.settings",
        "raftkv.machines",
        "raftkv.machines.slots",
    ),
    *("raftkv.client.access", "raftkv.protocol", "raftkv.protocol.addresses", "raftkv.protocol.limits"),
    *(f"raftkv.protocol.runtime.{name}" for name in ("signal_errors", "native_thread", "unpatched")),
    *("raftkv.protocol.runtime", "select", "_queue", "raftkv.client.rpc.hedging"),
    "raftkv.protocol.durations",  # only if a timeout is set
}
"""What a one-shot command may import besides msgpack and the parser of its settings. Measure before you add to it."""

LIST_IMPORTS = """
import msgpack, {parser}
bare, leave = set(sys.modules), os._exit
os._exit = lambda status: (print(*set(sys.modules) - bare, file=sys.stderr, flush=True), leave(status))
"""
