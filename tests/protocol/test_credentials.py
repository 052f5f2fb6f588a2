"""Key files, passwords, and the dialler's side of the proof of the cluster key."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftkv.protocol.credentials import (
    KIND_CHALLENGE,
    KIND_PROOF,
    Challenge,
    ClusterKey,
    Password,
    answer_challenge,
    credentials_of,
    decode_claim,
    new_secret,
)
from raftkv.protocol.errors import (
    BadRequest,
    Busy,
    HandshakeRefused,
    Malformed,
    NotAuthenticated,
    RaftKVError,
    ReplicaMustBeReplaced,
)
from raftkv.protocol.frames import FrameParser, encode_frame
from raftkv.protocol.messages import Hello, decode_hello, encode_hello_reply, encode_refused, hello_array
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.connection import Connection, Server
from tests.virtual import run_virtual

OLD, NEW, THIRD = (f"rkv_{digit * 64}" for digit in "abc")
NONCE = bytes(16)


def key_of(*keys: str) -> ClusterKey:
    return ClusterKey([each.encode() for each in keys])


def load(tmp_path: Path, data: bytes) -> ClusterKey:
    (tmp_path / "key").write_bytes(data)
    return ClusterKey.load(tmp_path / "key")


@pytest.mark.parametrize(
    "data",
    [
        f"{OLD}\n{NEW}".encode(),
        f"{OLD}\r\n{NEW}\r\n".encode("utf-8-sig"),
        f"{OLD}\r{NEW}\r".encode(),
        f"{OLD}\r\n{NEW}\r\n".encode("utf-16"),
        f"\ufeff{OLD}\n{NEW}\n".encode("utf-16-be"),
        f"\n  {OLD}\t\n\n\u00a0{NEW} \n{OLD}\n".encode(),
        f"# ancienne clé\n{OLD}\n # 2\n{NEW}\n".encode("cp1252"),
    ],
    ids=["no newline", "Notepad", "CR", "PowerShell", "UTF-16 BE", "blanks and a duplicate", "Latin-1 comment"],
)
def test_a_key_file_as_people_save_it(tmp_path: Path, data: bytes) -> None:
    assert load(tmp_path, data).keys == key_of(OLD, NEW).keys


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"# none\n", "contains 0 keys"),
        ("".join(f"{OLD}{n}\n" for n in range(5)).encode(), "contains 5 keys"),
        (f"{OLD}\n{NEW[:31]}".encode(), "line 2 is not a key"),
        (f'"{OLD}" \r\n'.encode(), "line 1 .* or quotes"),
        (f"{OLD} # old".encode(), "line 1"),
        (f"{OLD}\u200b".encode(), "line 1"),
        (OLD.encode() + b"\xff", "line 1"),
        (OLD.encode("utf-16-le"), "line 1"),
        (b"-----BEGIN EC PRIVATE KEY-----\n" + OLD.encode(), "line 1"),
        (OLD.encode() * 99, "not a key file"),
    ],
)
def test_a_bad_key_file_is_explained_without_its_contents(tmp_path: Path, data: bytes, text: str) -> None:
    with pytest.raises(BadRequest, match=text) as caught:
        load(tmp_path, data)
    assert str(tmp_path / "key") in str(caught.value)
    assert "rkv_" not in str(caught.value)


def test_a_key_in_place_of_a_path_is_not_echoed(tmp_path: Path) -> None:
    for key in (OLD, f'"{OLD}"', f"{OLD}\n{NEW}\n", "a" * 64):
        with pytest.raises(BadRequest, match="the path of a file, not as the key") as caught:
            ClusterKey.load(key)
        assert "aaaa" not in str(caught.value)
    with pytest.raises(BadRequest, match="absent: No such file"):
        ClusterKey.load(tmp_path / "absent")


@pytest.mark.parametrize(
    "arguments",
    [
        ("u", OLD, key_of(NEW)),
        (OLD, "u", None),
        ("u", OLD * 99, None),
        ("\udcff", OLD, None),
    ],
)
def test_bad_credentials_are_refused_without_showing_them(arguments: tuple[Any, Any, Any]) -> None:
    with pytest.raises(BadRequest) as caught:
        credentials_of(*arguments)
    assert "rkv_" not in str(caught.value)


@pytest.mark.parametrize(
    "field",
    [OLD, [], [1, "u", OLD], [1, OLD, b"u"], [True, "u", b"s"], [2, OLD.encode(), -1], [2, NONCE, -2], [3, "u", b""]],
)
def test_a_malformed_claim_is_not_echoed(field: Any) -> None:
    with pytest.raises(Malformed) as caught:
        decode_claim(field)
    assert "rkv_" not in str(caught.value)


def test_no_repr_or_decoded_hello_has_a_secret() -> None:
    secret = new_secret()
    assert len(secret) == 68 and secret != new_secret()
    for credentials in (Password("u", secret), key_of(secret)):
        hello = Hello(credentials=credentials)
        assert secret not in f"{hello!r} {hello} {credentials!r} {decode_claim(credentials.to_wire())}"
        assert decode_hello(hello_array(hello)).credentials is None
    assert secret not in repr(hello_array(Hello(credentials=key_of(secret))))


# ---- the proof


def decoded(frame: bytes) -> list[Any]:
    return FrameParser().feed(frame)[0]


@pytest.mark.parametrize("dialler", [(OLD,), (NEW,), (OLD, NEW), (THIRD, NEW)])
@pytest.mark.parametrize("acceptor", [(OLD,), (NEW, OLD), (THIRD,)])
def test_any_common_key_is_enough(dialler: tuple[str, ...], acceptor: tuple[str, ...]) -> None:
    hello = hello_array(Hello(credentials=key_of(*dialler)))
    challenge = Challenge(key_of(*acceptor), hello, NONCE)
    if set(dialler) & set(acceptor):
        challenge.verify(decoded(answer_challenge(key_of(*dialler), hello, decoded(challenge.frame))))
    else:
        with pytest.raises(NotAuthenticated, match="different cluster keys"):
            answer_challenge(key_of(*dialler), hello, decoded(challenge.frame))


def test_a_proof_holds_for_one_hello_one_nonce_and_one_side() -> None:
    key = key_of(OLD)
    hello = hello_array(Hello(credentials=key))
    challenge = Challenge(key, hello, NONCE)
    proof = decoded(answer_challenge(key, hello, decoded(challenge.frame)))
    for acceptor, frame in (
        (Challenge(key, hello, b"n" * 16), proof),
        (Challenge(key, [*hello[:3], "controller", *hello[4:]], NONCE), proof),
        (challenge, [KIND_PROOF, decoded(challenge.frame)[2][0]]),
        (challenge, [KIND_PROOF, b""]),
        (challenge, [KIND_PROOF]),
    ):
        with pytest.raises(NotAuthenticated):
            acceptor.verify(frame)
    for sent, frame in (
        (hello_array(Hello(credentials=key)), decoded(challenge.frame)),
        (hello, [KIND_CHALLENGE, NONCE, [proof[1]]]),
    ):
        with pytest.raises(NotAuthenticated):
            answer_challenge(key, sent, frame)


class DemandingKey(ClusterKey):
    @property
    def demands_proof(self) -> bool:
        return True


def dial_mock(key: ClusterKey, answer: Callable[[list[Any]], bytes]) -> tuple[str | RaftKVError, list[list[Any]]]:
    """Dial a server that answers the hello with these bytes. Return its role or the error, and further frames."""
    received: list[list[Any]] = []

    def on_frame(connection: Connection, frame: list[Any]) -> None:
        received.append(frame)
        connection.send(answer(frame) if len(received) == 1 else encode_hello_reply(Hello()))

    async def run() -> str | RaftKVError:
        await Server.listen("127.0.0.1", 7000, lambda connection: setattr(connection, "on_frame", on_frame))
        try:
            return (await Channel.open("127.0.0.1:7000", Hello(credentials=key))).server_hello.role
        except RaftKVError as error:
            return error

    return run_virtual(run()), received[1:]


REPLY = encode_hello_reply(Hello(role="controller"))
FATAL = encode_refused(ReplicaMustBeReplaced("go away"))


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (REPLY, NotAuthenticated),
        (FATAL, NotAuthenticated),
        (encode_refused(Busy("full")) + FATAL, Busy),
        (encode_frame([KIND_CHALLENGE, NONCE, []]) + FATAL, NotAuthenticated),
        (encode_frame([KIND_CHALLENGE, NONCE, [bytes(32)]]) + REPLY, NotAuthenticated),
        (encode_frame([KIND_CHALLENGE, None]) + REPLY, HandshakeRefused),
    ],
    ids=["hello", "refusal", "busy", "no MAC", "wrong MAC", "malformed"],
)
def test_a_daemon_believes_nothing_before_the_proof(answer: bytes, error: type[RaftKVError]) -> None:
    result, received = dial_mock(DemandingKey([OLD.encode()]), lambda _: answer)
    assert type(result) is error
    assert KIND_PROOF not in [frame[0] for frame in received]


def test_a_dialler_answers_a_valid_challenge() -> None:
    result, received = dial_mock(DemandingKey([OLD.encode()]), lambda hello: Challenge(key_of(OLD), hello, NONCE).frame)
    assert (result, [frame[0] for frame in received]) == ("client", [KIND_PROOF])


def test_a_server_without_a_key_is_accepted_until_proof_is_demanded() -> None:
    assert dial_mock(key_of(OLD), lambda _: REPLY) == ("controller", [])
