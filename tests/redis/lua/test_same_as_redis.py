"""The interpreter and a real Redis answer a script with the same bytes.

scripts.txt has one script on each line, with ⏎ for a line end within it, under headings that begin with `==`.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random

import pytest

from tests.redis.lua.rig import Rig
from tests.system.resp import Resp, packed, redis_server

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="there is no redis-server")

TOPICS = {
    section.splitlines()[0]: [line.replace("⏎", "\n") for line in section.splitlines()[1:]]
    for section in ("\n" + Path(__file__).with_name("scripts.txt").read_text("utf-8")).split("\n== ")[1:]
}
CASES = 500
END = b"the reply has ended"


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with redis_server(tmp_path_factory.mktemp("lua")) as real:
        yield real


def raw_reply(real: Resp, *words: str | int) -> bytes:
    real.send(packed(*words) + packed("ECHO", END))
    received, ending = b"", b"$%d\r\n%b\r\n" % (len(END), END)
    while not received.endswith(ending):
        data = real.socket.recv(1 << 16)
        assert data, words
        received += data
    return received.removesuffix(ending)


def compare(port: int, scripts: Iterable[str], protocol: int = 2) -> None:
    rig, differences = Rig(), []
    with Resp(port) as real:
        raw_reply(real, "HELLO", protocol)
        for script in scripts:
            ours, theirs = (
                rig.run(script, b"a\r\n", resp3=protocol == 3),
                raw_reply(real, "EVAL", script, 1, "k", "a\r\n"),
            )
            if ours != theirs:
                differences.append(f"{script}\n  ours:  {ours[:600]!r}\n  Redis: {theirs[:600]!r}")
    assert not differences, "\n".join(differences[:10])


def literal(data: bytes) -> str:
    return "'" + "".join(f"\\{byte}" for byte in data) + "'"


def number(random: Random) -> str:
    near_power = random.choice([1, -1]) * 2 ** random.choice([0, 5, 7, 8, 15, 16, 31, 32, 53, 62]) + random.randint(
        -1, 1
    )
    choices = [near_power, near_power, random.getrandbits(40), random.randint(-80, 80) / 2, random.uniform(-9, 9)]
    return str(random.choice(choices))


def value(random: Random, depth: int = 3) -> str:
    match random.randrange(6 if depth else 4):
        case 0:
            return random.choice(["true", "false", "nil", "cjson.null", "1e300", "1e-40", "1/0", "tonumber('-0')"])
        case 1:
            return literal(random.randbytes(random.randrange(9)))
        case 2 | 3:
            return number(random)
    keys = random.choice([[""], ["", "a=", "name=", "[7]=", "[1.5]=", "[0]="]])
    return "{" + ",".join(random.choice(keys) + value(random, depth - 1) for _ in range(random.randrange(5))) + "}"


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("topic", TOPICS)
def test_listed_scripts(port: int, topic: str, protocol: int) -> None:
    compare(port, TOPICS[topic], protocol)


def test_the_same_names_exist(port: int) -> None:
    listing = """
        local names, left_out = {}, {getfenv=1, setfenv=1, newproxy=1, _COPYRIGHT=1, _DESCRIPTION=1}
        for k, v in pairs(%s) do
            if not left_out[k] then names[#names + 1] = k .. ' ' .. tostring(v):gsub(': .*', '') end
        end
        table.sort(names)
        return table.concat(names, ',')"""
    tables = ["_G", "redis", "string", "table", "math", "coroutine", "cjson", "cmsgpack", "struct", "bit"]
    compare(port, [listing % name for name in tables])


@pytest.mark.parametrize(("write", "read"), [("cjson.encode", "cjson.decode"), ("cmsgpack.pack", "cmsgpack.unpack")])
def test_generated_values_there_and_back(port: int, write: str, read: str) -> None:
    random = Random(1)
    compare(port, (f"local s = {write}({value(random)}) return {{s, {write}({read}(s))}}" for _ in range(CASES)))


@pytest.mark.long
@pytest.mark.parametrize("lenient", ["true", "false"])
def test_generated_json_texts(port: int, lenient: str) -> None:
    random = Random(2)
    pieces = [*'[]{}:,"\\ \0-+.e0019x', "0x", "true", "null", "nan", "Inf", "inity", '"a"', r"\n", r"\u12", r"\u00e9"]
    pieces += [r"\u20AC", r"\ud83d", r"\ude00", r"\ud83d\ude00", r"\u0000"]
    frames = ["%s", '"%s"', "[1%s]", '{"a":%s}', '{"a"%s']
    texts = (random.choice(frames) % "".join(random.choices(pieces, k=random.randrange(4))) for _ in range(2 * CASES))
    start = f"local c = cjson.new() c.decode_invalid_numbers({lenient})"
    compare(port, (f"{start} return cmsgpack.pack(c.decode({literal(text.encode())}))" for text in texts))


@pytest.mark.long
def test_every_tag_of_messagepack(port: int) -> None:
    tails = [b"", b"\0\1" * 20, b"\0\0\0\1ab", b"\xfe" * 8, b"\xc0\1"]
    inputs = (literal(bytes([tag]) + tail) for tag in range(0x7F, 0xE2) for tail in tails)
    compare(port, (f"return cmsgpack.pack(cmsgpack.unpack_one({data}))" for data in inputs))


@pytest.mark.long
def test_generated_structs(port: int) -> None:
    random, scripts = Random(3), []
    options = [*"bBhHiIlLTfdxsc<>! ", "i3", "I7", "I9", "c0", "c3", "!2"]
    for _ in range(CASES):
        layout = repr("".join(random.choices(options, k=4)))
        scripts += [
            f"return struct.size({layout})",
            f"return struct.pack({layout}, {', '.join(number(random) for _ in range(4))})",
            f"return cmsgpack.pack(struct.unpack({layout}, {literal(random.randbytes(20) + bytes(1))}))",
        ]
    compare(port, scripts)


def test_a_signalling_nan_becomes_quiet_only_in_a_conversion(port: int) -> None:
    nans = {"f": literal(bytes.fromhex("7fa00001")), "d": literal(bytes.fromhex("7ff4000000000001"))}
    compare(port, (f"return struct.pack('>{to}', (struct.unpack('>{of}', {nans[of]})))" for of in nans for to in nans))


@pytest.mark.long
def test_generated_bit_operations(port: int) -> None:
    random = Random(4)
    names = ["tobit", "bnot", "band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror", "bswap"]
    results = ", ".join(f"bit.{name}(a, b)" for name in names) + ", bit.tohex(a, b % 20 - 10)"
    compare(port, (f"local a, b = {number(random)}, {number(random)} return {{{results}}}" for _ in range(CASES)))
