"""The table of the commands whose second word says what they do, such as CLIENT LIST."""

from __future__ import annotations

from typing import Final

from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.replies import Refusal, Status, shown

SUBCOMMANDS: Final = {
    "client": {
        "id": 2, "getname": 2, "setname": 3, "setinfo": 4, "info": 2, "list": -2, "no-evict": 3, "no-touch": 3,
        "reply": 3, "unblock": -3, "kill": -3, "pause": -3, "unpause": 2,
    },
    "command": {"count": 2, "list": 2, "info": -2, "getkeys": -4},
    "config": {"get": -3, "set": -4, "resetstat": 2},
    "cluster": {"slots": 2, "shards": 2, "nodes": 2, "info": 2, "myid": 2, "keyslot": 3},
    "object": {"encoding": 3, "refcount": 3, "idletime": 3, "freq": 3},
    "pubsub": {"channels": -2, "numsub": -2, "numpat": 2, "shardchannels": -2, "shardnumsub": -2},
    "script": {"load": 3, "exists": -3, "flush": -2, "kill": 2},
}  # fmt: skip
"""The subcommands of each command but HELP, and how many words each takes, both names included; -n: at least n."""


def subcommand_of(args: Request) -> str:
    """Return the subcommand's name in lower case. Raise Refusal if it is unknown, or the number of words is wrong."""
    command, subcommand = shown(args[0]).lower(), shown(args[1]).lower()
    words = 2 if subcommand == "help" else SUBCOMMANDS[command].get(subcommand)
    if words is None:
        raise Refusal(f"ERR unknown subcommand '{shown(args[1])}'. Try {command.upper()} HELP.")
    if not (len(args) == words or 0 < -words <= len(args)):
        raise Refusal(f"ERR wrong number of arguments for '{command}|{subcommand}' command")
    return subcommand


def is_known(name: str, args: Request) -> bool:
    """Whether the command `name` has the subcommand in these words, or needs none."""
    return name not in SUBCOMMANDS or len(args) < 2 or shown(args[1]).lower() in ("help", *SUBCOMMANDS[name])


def help_of(args: Request) -> list[Status]:
    """Return the reply to the subcommand HELP."""
    head = args[0].upper() + b" <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
    return [Status(head), *(Status(name.upper().encode()) for name in sorted(SUBCOMMANDS[shown(args[0]).lower()]))]
