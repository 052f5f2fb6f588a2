"""The native protocol. An input is all that one connection receives, from the handshake on.

It passes through a daemon's real framing, login and permission checks. The handlers only validate.
The last item of each frame also goes to all command codecs, because no request may carry a leader's own commands.
"""

import asyncio
import logging
from functools import partial
from types import SimpleNamespace

import msgpack

from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.daemons.server.access.logins import Logins
from raftkv.daemons.server.dispatch import Dispatcher
from raftkv.daemons.server.service import Service
from raftkv.machines.codec import CONTROLLER_COMMANDS, COORDINATOR_COMMANDS, GROUP_COMMANDS, Codec
from raftkv.machines.collections import operations
from raftkv.machines.commands.base import Invalid
from raftkv.machines.commands.controller import ControlCommand
from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.commands.maintenance import RestoreCommand
from raftkv.machines.commands.transactions import TxnCommand
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.rules import refuse, refuse_parts
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.users import UserTable
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.credentials import BY_KEY, NONCE_BYTES, Challenge, Password, answer_challenge, hash_secret
from raftkv.protocol.errors import BadRequest, Busy, TooLarge, from_result
from raftkv.protocol.frames import FrameParser, encode_frame
from raftkv.protocol.item_count import UNCOUNTED_BYTES_MAX
from raftkv.protocol.messages import Hello, Verb, encode_hello, encode_request, hello_array
from raftkv.protocol.raft_codec import decode_raft, encode_raft
from raftkv.protocol.replies.watches import PollQuery
from raftkv.protocol.request_codec import declared_requests, encode
from raftkv.protocol.requests.coordinators import CoordinateCommit
from raftkv.protocol.requests.reads import Query
from raftkv.protocol.requests.watches import WatchPoll
from raftkv.protocol.transport.connection import Server, _Accepted
from raftkv.protocol.users import ADMIN, WRITE, Mode, User
from tests import wire as op
from tests.daemons.server.access.requests import NODES, TXID, WITHOUT_CLUSTER, WRITERS, samples
from tests.daemons.server.access.rig import KEY, packed, read, relayed
from tests.protocol.raft_samples import GOLDEN, MEMBERSHIP
from tests.protocol.request_samples import SAMPLES, decoded
from tests.wire import ReadOp

INSTRUMENTED = (
    *("protocol.", "raft.entry", "raft.membership"),
    *(f"daemons.server.{name}" for name in ("access", "service", "dispatch", "client_connection")),
    *(f"machines.{name}" for name in ("machine", "codec", "commands", "rules", "user", "collections.oper")),
)
CODEC = lambda data: FrameParser().feed(data), lambda frames: b"".join(map(encode_frame, frames))

SECRET = "a secret"
NONCE = bytes(NONCE_BYTES)
TABLE = UserTable()
TABLE.num, TABLE.mode = 1, Mode.ON
for name, grants in (("root", {b"": ADMIN}), ("app", {b"k/": WRITE})):
    TABLE.users[name] = User((hash_secret(SECRET.encode()),), grants)
GROUP, CONTROLLERS = KvMachine(1), ShardMapMachine()
for machine in (GROUP, CONTROLLERS):
    machine.set_cluster_version(PRESENT.highest)


def with_proof(**fields):
    hello = [*hello_array(Hello(**fields)), False, [BY_KEY, NONCE, -1]]
    return encode_frame(hello) + answer_challenge(KEY, hello, *FrameParser().feed(Challenge(KEY, hello, NONCE).frame))


ROOT, APP = (encode_hello(Hello(credentials=Password(name, SECRET))) for name in TABLE.users)
NODE = with_proof()
PEER = with_proof(role="shardkv", purpose="peer", peers=[0], membership=MEMBERSHIP)
PROOFS = [FrameParser().feed(handshake)[1][1] for handshake in (NODE, PEER)]
OTHER_COMMANDS = (
    [op.SET, 0, b"k", b"v", 1, 0],
    [op.CONFIG, b""],
    [op.CONFIG_LOST, b"", 1, [1], [0], [[1, 2]]],
    [op.MAP_TIME, 1],
    [op.LOCATED, ["a:1"], [[1, ["b:1"]]]],
    [op.USERS, 0, 1, 2, 0, [["app", [bytes(32)], {b"k/": WRITE}, 1]], ["app"]],
    [op.IMPORT_START, 0, 1, 1, 1, 1],
    [op.IMPORT_CHUNK, 0, 1, 1, 1, 0, [[b"v", b"row"]], None, 1],
    [op.IMPORT_INSTALL, 0, 1, 1, 1, 1, [[b"v", None]], 1, 1, 1, 1, 1],
    [op.EXPORT_ASK, 0, 1, 1, 1, 1, 1],
    [op.REAP, 0, TXID],
    [op.RESTORE_CLOSE, 1, 1, 1],
    [op.RESTORE_PIECES, 1, [[b"k", bytes(9), 0, operations.HASH, [[1, b"page"]]]]],
    [op.TXN_COMMIT, TXID, [[0, [[b"k", 1]], [[b"k", [b"v", 1, 0]], [b"l", [b"", TXID]]], [[b"k", b"k", None, 1]]]]],
    [op.INIT, TXID, 1],
    [op.PLACE, 0, 0, b""],
    [op.BEGIN, TXID, TXID, [0]],
    [op.DECIDE, TXID, True],
    [op.FENCE, TXID, [0]],
    [op.END, [TXID]],
    [op.TAKE_OVER],
)
"""Commands whose layouts `samples` doesn't have."""


def seeds():
    for allowed, request in samples(WITHOUT_CLUSTER).values():
        yield (NODE if allowed == NODES else APP if allowed >= WRITERS else ROOT) + encode_request(1, *request)
    for _, verb, body in SAMPLES:
        if verb not in COMMANDS:
            yield NODE + encode_request(1, verb, body)
    for command in OTHER_COMMANDS:
        yield NODE + encode_request(1, Verb.RESTORE, [packed(*command)])
    query = [[operations.LIST_RANGE, 0, -1], [operations.SORTED_ADD, 0, 1.5, bytes(UNCOUNTED_BYTES_MAX)]]
    request = read(ReadOp.QUERY, b"k/1", operations.encode_operations(query))
    yield APP + encode_request(1, *request) + encode_request(2, *relayed(read(ReadOp.GET, b"k/1")))
    yield encode_hello(Hello()) + encode_request(1, Verb.HEALTH, [])
    yield from (PEER + encode_raft(message) for message, _ in GOLDEN)


COMMANDS = {
    Verb.WRITE: (GROUP, ShardWrite),
    Verb.TXN: (GROUP, TxnCommand),
    Verb.RESTORE: (GROUP, RestoreCommand),
    Verb.CONTROL: (CONTROLLERS, ControlCommand),
}
ALL_COMMANDS = Codec([*GROUP_COMMANDS.kinds.values(), *CONTROLLER_COMMANDS.kinds.values()])
REQUESTS = declared_requests()


def validate(verb, request):
    """Do with a decoded request or command what its handler does first."""
    if verb in COMMANDS:
        machine, expected = COMMANDS[verb]
        machine.validate(request, expected)
        return
    again = decoded(*encode(request))
    assert msgpack.packb(encode(again)) == msgpack.packb(encode(request))
    if isinstance(request, Query):
        operations.decode_operations(request.operations)
    elif isinstance(request, CoordinateCommit):
        refuse_parts(request.parts, 1, PRESENT.highest)
    elif isinstance(request, WatchPoll):
        PollQuery(request)


def check_codecs(encoded):
    """Decode the bytes with each codec: as a request's command, as a log entry, and as an entry's only command."""
    for codec in (GROUP_COMMANDS, CONTROLLER_COMMANDS, COORDINATOR_COMMANDS):
        try:
            command = codec.decode_untrusted(encoded)
        except BadRequest:
            return
        if type(command) is not Invalid:
            assert codec.decode_entry(b"\x91" + encoded) == [command]
            assert codec.decode_entry(b"\x92" + encoded + b"\xc0")[0] == command  # a malformed one forces the slow path
        for each in (command, *codec.decode_entry(encoded), *codec.decode_entry(b"\x91" + encoded)):
            assert type(each) is Invalid or codec.decode(each.encode()) == each
            for shards, cluster_version in ((0, 0), (1, PRESENT.highest), (10, PRESENT.highest)):
                refusal = refuse(each, shards, cluster_version)
                if refusal is not None or type(each) is Invalid:
                    assert isinstance(from_result(refusal), (BadRequest, TooLarge, Busy))


def ignore(*_, **__):
    pass


async def serve(data):
    """Return the verbs that have reached a handler, and the Raft messages."""
    handled, sent = [], []

    def handle(verb, client, request_id, *request):
        handled.append(verb)
        validate(verb, request[-1])
        client.reply(request_id, [])

    peers = SimpleNamespace(
        hello=SimpleNamespace(for_client=lambda: Hello(cluster_id=b"c" * 16)),
        inbound=SimpleNamespace(admit=lambda _, __, admitted: admitted(1)),
        transport=SimpleNamespace(on_frame=lambda _, frame: handled.append(decode_raft(frame)), inbound_lost=ignore),
    )
    store = SimpleNamespace(entropy=bytes, identity=SimpleNamespace(requires_key=True))
    logins = Logins(SimpleNamespace(name="daemon", cluster_key=KEY, tls_mode="require"), store, TABLE)
    logins.current.set()
    slow_log = SlowLog("daemon", 0.0, float)  # which describes every request
    handlers = {kind: partial(handle, kind.verb) for kind in REQUESTS}
    dispatcher = Dispatcher("daemon", handlers, ALL_COMMANDS, logins, SimpleNamespace(is_needed=bool))
    service = Service(peers, dispatcher, "daemon", logins, slow_log)
    connection = _Accepted(Server(service.accept, holdings=None), "fuzz")
    ignored = dict.fromkeys(("get_extra_info", "set_write_buffer_limits", "close", "abort"), ignore)
    connection.connection_made(SimpleNamespace(write=sent.append, **ignored))
    connection.data_received(data)
    connection.close()
    connection.connection_lost(None)
    assert parse(*sent)[1] == "None"
    return handled


def parse(*chunks):
    parser = FrameParser()
    frames = [frame for chunk in chunks if parser.error is None for frame in parser.feed(chunk)]
    return len(frames), str(parser.error), parser.held_bytes


def run(data):
    cut = sum(data) % (len(data) + 1)
    assert parse(data[:cut], data[cut:]) == parse(data)
    for frame in FrameParser().feed(data):
        if frame and type(frame[-1]) is bytes:
            check_codecs(frame[-1])
    logging.disable()
    try:
        handled = asyncio.run(serve(data))
    finally:
        logging.disable(logging.NOTSET)
    if any(each != Verb.HEALTH for each in handled):
        assert any(credential in data for credential in (SECRET.encode(), *PROOFS))
    return handled
