"""Where the commands of a connection belong: here, or at another node.

In cluster mode the client is told which node serves its keys (MOVED). Outside of it, or if that node isn't known, this
node forwards the command through the SDK, which finds the group that serves them. Commands that came together are
forwarded together, as one transaction, so that they take effect in their order.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftkv.daemons.redis import strings
from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.replies import Refusal, refusal_of
from raftkv.daemons.redis.table import COSTLY_MAX, PLAIN_KINDS, FastPath, Kind, Spec, find, spec_of
from raftkv.daemons.redis.view import check_key, check_value
from raftkv.machines.slots import slot_of
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import KEY_BYTES_MAX

if TYPE_CHECKING:
    from raftkv.daemons.redis.connection import RedisConnection

RUN_MAX: Final = 1_024
"""How many commands of one connection are carried out together, as one run."""
RUN_BYTES_MAX: Final = 4 * 1024 * 1024
"""How many bytes the words of writes that run together may have; the last write may exceed it."""
RUN_WORDS_MAX: Final = 4 * RUN_MAX
"""How many words writes that run together may have: some large MSETs are as much work for the log as many SETs."""


class Routing:
    """Decides where the commands of one connection are carried out, and forwards those that belong elsewhere."""

    __slots__ = ("_connection", "_direct", "_queue")

    def __init__(self, connection: RedisConnection) -> None:
        self._connection = connection
        self._direct = connection.listener.direct
        self._queue = connection.queue

    def check_place(self, keys: Request, *, is_read: bool = False) -> None:
        """In cluster mode, raise CROSSSLOT if the keys are of several slots, or MOVED if another node serves them.

        A replica that follows answers reads, too, once its client has sent READONLY.
        """
        connection = self._connection
        nodes = connection.listener.nodes
        if nodes is None or not keys:
            return
        slot = slot_of(keys[0])
        if len(keys) > 1 and any(slot_of(key) != slot for key in keys):
            raise Refusal("CROSSSLOT Keys in request don't hash to the same slot")
        direct = self._direct
        if direct.all_here(keys[:1]) or (is_read and connection.is_readonly and direct.shard_here(keys[0]) >= 0):
            return
        redirection = nodes.redirection(slot)
        if redirection is not None:
            raise redirection

    def forward_first(self) -> None:
        """Have the SDK carry out the first command of the queue, and with it, in one transaction, what
        `_run_to_forward` finds behind it."""
        connection = self._connection
        connection.is_busy = True
        run = self._run_to_forward()
        if len(run) > 1:
            connection.listener.forward.together(run, self._together_done, len(run), connection.patience)
            return
        try:
            self.forward(self._queue[0], connection.arrived, None)
        except Refusal as refusal:
            connection.is_busy = False
            connection.refuse(refusal)

    def forward(self, args: Request, deliver: Any, token: Any) -> None:
        """Have the SDK carry the command out; `deliver(token, result)` gets the reply or a RaftKVError.

        Raise Refusal if the client has to ask another node, or if the command is wrong.
        """
        spec = spec_of(args)
        keys = spec.keys(args)
        self.check_place(keys, is_read=spec.kind is Kind.READ)
        for key in keys:
            check_key(key)
        if spec.fast_path is FastPath.PUT:
            check_value(args[strings.value_at(args)])
        connection = self._connection
        connection.listener.forward.execute(spec, args, deliver, token, connection.patience)

    def _run_to_forward(self) -> list[tuple[Spec, Request]]:
        """Return the commands at the head of the queue that can be forwarded as one transaction.

        There are none in cluster mode, or if this replica serves the keys of the first command. That one is then
        forwarded alone, for another reason, such as a lock.
        """
        run: list[tuple[Spec, Request]] = []
        queue = self._queue
        if self._connection.listener.nodes is not None or self._direct.all_here(spec_of(queue[0]).keys(queue[0])):
            return run
        words = size_bytes = 0
        for args in islice(queue, RUN_MAX):
            spec = find(args[0])
            if spec is None or not spec.has_arity(args) or spec.kind not in PLAIN_KINDS:
                break
            if spec.may_write and self._connection.listener.pause.holds_writes:
                break
            words += len(args)
            size_bytes += sum(map(len, args))
            if words > RUN_WORDS_MAX or size_bytes > RUN_BYTES_MAX or (spec.is_costly and len(run) >= COSTLY_MAX):
                break
            if any(len(key) > KEY_BYTES_MAX for key in spec.keys(args)):
                break
            run.append((spec, args))
        return run

    def _together_done(self, count: int, result: Any) -> None:
        """Answer the commands that were forwarded together.

        `result` has the replies of the first ones, or is an error that answers all `count` of them.
        """
        connection = self._connection
        connection.is_busy = False
        if connection.is_gone:
            return
        for reply in [refusal_of(result)] * count if isinstance(result, RaftKVError) else result:
            connection.answer(reply)
        connection.pump()
