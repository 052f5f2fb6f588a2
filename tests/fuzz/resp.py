"""RESP requests. However the bytes are split, the fast path must agree with the strict one."""

from raftkv.redis.wire.parser import ARGUMENT_COST_BYTES, Parser, ProtocolError

INSTRUMENTED = ("redis.wire.parser",)


def encode(*requests):
    return b"".join(
        b"*%d\r\n" % len(request) + b"".join(b"$%d\r\n%b\r\n" % (len(each), each) for each in request)
        for request in requests
    )


def seeds():
    yield encode([b"PING"])
    yield encode([b"GET", b"k"], [b"SET", b"k", b""], [], [b"ECHO", b"boundary"])
    yield encode([b"SET", b"k", b"v" * 600])
    yield encode([b"MSET", b"+a\r\n", b"*1\r\n$1\r\n", b"=5\r\ntxt:a", b"%1\r\n~1\r\n>1\r\n|1\r\n(1\r\n"])
    yield b"SET \"a\\x41\\n\" 'b\\'c'\r\n\nPING\n*-1\r\n"


def parse(*chunks):
    parser = Parser()
    requests = [request for chunk in chunks for request in parser.feed(chunk)]
    assert 0 <= parser.held_bytes <= ARGUMENT_COST_BYTES * sum(map(len, chunks))
    return requests, parser.error and str(parser.error)


def run(data):
    requests, problem = [], None
    try:
        Parser()._strict(data, requests)
    except ProtocolError as error:
        problem = str(error)
    step = max(1 + sum(data) % 64, len(data) // 8)
    assert parse(data) == (requests, problem)
    assert parse(*(data[at : at + step] for at in range(0, len(data), step))) == (requests, problem)
    assert parse(encode(*requests)) == (requests, None)
    return requests
