"""The limits of one gateway. docs/reference/limits.md lists them, so this module imports nothing."""

HEAD_BYTES_MAX = 64 * 1024
"""A request's line and headers. The longest key takes 24 KiB when it is percent-encoded."""
HEADERS_MAX = 200
TXN_BODY_BYTES_MAX = 16 * 1024 * 1024
"""The largest transaction takes 11 MiB in base64."""
BODY_STRINGS_MAX = 250_000
"""The names and strings in a JSON body. The largest transaction has 220,002."""
TXN_READ_BYTES_MAX = 16 * 1024 * 1024
PAGE_ITEMS_MAX = 10_000
PAGE_BYTES_MAX = 4 * 1024 * 1024
EVENT_BYTES_MAX = 32 * 1024
"""The changes in one event of a watch. It is one line, and Go's `bufio.Scanner` stops at 64 KiB."""
EVENT_ID_BYTES_MAX = 4 * 1024
"""A client sends the ID back in a header, and many proxies accept only 8 KiB of headers."""

CONNECTIONS_MAX = 10_000
PIPELINED_MAX = 256
WATCHERS_MAX = 5_000
LAGGING_STREAMS_MAX = 32
"""Each holds what the SDK has prefetched: 2 MiB and 1 MiB per group for a watch, and 8 MiB for a snapshot."""
SNAPSHOTS_MAX = 16
LOGINS_MAX = 256
HELD_BYTES_MAX = 256 * 1024 * 1024
HELD_BYTES_FREE = 16 * 1024
"""The bodies, reads and unsent replies of all requests. One that holds less than the second figure is never refused."""

REQUEST_S_MAX = 60
STALL_S_MAX = 30
IDLE_S_DEFAULT = 620
"""Above the 600 s of Google's load balancers. Otherwise one may send a request on a connection that is closing."""
